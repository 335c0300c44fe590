"""The small systems that are explored, and the commands that an operator can give them."""

from __future__ import annotations

from functools import cache
from typing import NamedTuple

from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from tests.support.pure.config_world import load_text

GOOD = "v1"
RELIABLE = (GOOD, "ok")
"""The release that runs at first, and another. A process of any other may fail in any way."""

# Every duration that can expire is 5 s, the default `min_uptime` of a deployment.
COMMON = "backoff = 5s..5s\nstop_timeout = 1h\n"
DATABASE = "[daemon:db]\ncommand = db\n"
MIGRATION = "[daemon:migrate]\ntype = oneshot\nrestart = never\nrequires = db\n"
WEB = "[daemon:web]\ncommand = web {release}\n"
REPLICAS = WEB + "replicas = {replicas}\nready = notify\n"
OVERLAP = WEB + "overlap = true\nlisten = 127.0.0.1:8000\n"
HEALTH = "health = exec:check\nhealth_fails = 2\nhealth_grace = 5s\n"
PROXY = "[daemon:proxy]\nrequires = web\n"
# After the first release, `db` is called `pg` and `web` is called `app` in these sections.
EXCHANGED = "[daemon:{db}]\ncommand = {db} {release}\nready = notify\n"
RENAMED = "[daemon:{web}]\ncommand = web {release}\nready = notify\nlisten = 127.0.0.1:8000\n"
EXPORTER = "{later}[daemon:exporter]\n{later}command = exporter {release}\n{later}ready = notify\n"
SUCCESSORS = {"db": "pg", "web": "app"}
VOLUME = "mounts = /srv/data:/data\n"


class File(NamedTuple):
    """A version of the configuration file."""

    release: str = GOOD
    replicas: int = 3


class System(NamedTuple):
    """A configuration and the commands to try on it.

    A command is a subcommand with its operands. `v2: apply` first deploys release v2, and
    `2: apply` first sets `replicas = 2`. A release is deployed by editing the file or, if the file
    does not name it, by switching a link that every later start follows.
    """

    name: str
    sections: tuple[str, ...]
    commands: tuple[str, ...]
    has_shared_probe: bool = False  # an old process can answer the readiness probe of a new one
    has_shared_port: bool = False  # `db` and `pg` cannot run together, and the file does not say so
    survivor: str = ""  # a service that must be serving when a failed `apply` has come to rest
    holds_back: str = ""  # a daemon of each release, without which no new `web` can start

    def __hash__(self) -> int:
        return hash(self.name)

    @property
    def uses_link(self) -> bool:
        return not any("{release}" in section for section in self.sections)


@cache
def load(system: System, file: File) -> MasterSpec:
    """Parse a version of a system's configuration."""
    text = "".join(each + COMMON * each.startswith("[daemon:") for each in system.sections)
    is_first = file.release == GOOD
    names = {old: old if is_first else new for old, new in SUCCESSORS.items()}
    # `{first}` and `{later}` comment a line out in the other releases.
    comments = {"first": "" if is_first else "#", "later": "#" if is_first else ""}
    return load_text(text.format(**file._asdict(), **names, **comments))


def release_of(spec: DaemonSpec) -> str:
    """Return the release that a daemon's command names, or "" if it names none."""
    return spec.command.text.partition(" ")[2]


def section_of(name: str) -> str:
    """Return the section that a daemon, a replica or an old instance belongs to."""
    return name.partition("~")[0].partition("-")[0]


def service_of(name: str) -> str:
    """Return the name that a daemon's section has in the first release."""
    section = section_of(name)
    return next((old for old, new in SUCCESSORS.items() if new == section), section)


DEPLOY = ("v2: apply", "v1: apply", "v2: reload", "v1: reload", "reexec")
CONTROL_WEB = ("restart web", "stop web", "start web")
CONTROL_REPLICAS = ("restart --rolling web", "stop web-1", "start web-1")
CONTROL_DATABASE = ("restart db", "stop db", "start db")
APPLY = ("v2: apply", "ok: apply", "v1: apply", "reexec")
SCALE = ("2: apply", "3: apply")

SYSTEMS = (
    System(
        "replicas",
        (REPLICAS + HEALTH,),
        (*DEPLOY, *CONTROL_WEB, *CONTROL_REPLICAS, *SCALE),
    ),
    System(
        "give-up",
        (REPLICAS + "max_restarts = 1/1h\non_give_up = exit\nmin_uptime = 5s\n",),
        ("v2: apply", "v1: apply", "reexec", *CONTROL_REPLICAS),
    ),
    System(
        "proxy",
        (REPLICAS + "restart = never\n", PROXY + "command = proxy {release}\n"),
        (*DEPLOY, "restart web", *CONTROL_REPLICAS, *SCALE),
    ),
    System(
        "hook",
        ("[lowsuper]\nexec-as-user = prepare {release}\n", REPLICAS),
        (*DEPLOY, "stop web-1", "start web-1"),
    ),
    System(
        "link",
        (REPLICAS.replace(" {release}", "") + "start_timeout = 5s\n",),
        ("v2: restart --rolling web", "v1: restart --rolling web", "reexec", "stop web-1"),
    ),
    System(
        "overlap",
        (
            DATABASE,
            OVERLAP + HEALTH + "ready = notify\nrequires = db\n",
            PROXY + "command = proxy\n",
        ),
        (*DEPLOY, "v3: apply", *CONTROL_WEB, "restart --rolling web", *CONTROL_DATABASE),
    ),
    System(
        "shared-probe",
        (OVERLAP.replace(" {release}", "") + "ready = http://127.0.0.1:8000/\n",),
        ("v2: restart web", "v1: restart web", "v2: reload", "reexec", "stop web", "start web"),
        has_shared_probe=True,
    ),
    System(
        "migration",
        (
            DATABASE,
            MIGRATION + "command = migrate {release}\n",
            OVERLAP + "ready = notify\nrequires = db, migrate\n",
        ),
        (*DEPLOY, "restart web", "start migrate", *CONTROL_DATABASE),
    ),
    System(
        "first-replicas",
        (
            MIGRATION.replace("requires = db\n", "command = migrate {release}\n"),
            WEB + "requires = migrate\n{later}replicas = 2\n",
            PROXY + "command = proxy\n",
        ),
        ("v2: apply", "ok: apply", "reexec"),
        holds_back="migrate",
    ),
    System(
        "wanted",
        (
            EXPORTER,
            WEB + "{later}wants = exporter\n",
        ),
        ("v2: apply", "reexec"),
        holds_back="exporter",
    ),
    System(
        "revert-dropped",
        (DATABASE, WEB + "ready = notify\nauto_revert = true\n{first}requires = db\n"),
        ("v2: apply", "stop db", "start db", "reexec"),
        survivor="web",
    ),
    System(
        "stack",
        (
            DATABASE,
            MIGRATION + "command = migrate\n",
            REPLICAS + "requires = db, migrate\n",
            PROXY + "command = proxy\n",
        ),
        (*DEPLOY, *CONTROL_WEB, *CONTROL_REPLICAS, *CONTROL_DATABASE, *SCALE),
    ),
    System("rename", (RENAMED + "replicas = 2\n",), (*APPLY, "v2: reload"), survivor="web"),
    System(
        "removal",
        (
            "{first}[daemon:db]\n{first}command = db\n{first}stop_timeout = 1h\n",
            WEB + "replicas = 2\nready = notify\n{first}requires = db\n",
        ),
        (*APPLY, "v2: reload"),
        survivor="db",
    ),
    System(
        "exchange",
        (EXCHANGED, "[daemon:web]\ncommand = web\nrequires = {db}\n"),
        (*APPLY, "v2: reload"),
        survivor="db",
    ),
    System(
        "shared-port",
        (
            EXCHANGED + "restart = never\non_give_up = exit\n",
            WEB + "replicas = 2\nready = notify\nrequires = {db}\n",
        ),
        APPLY,
        has_shared_port=True,
        survivor="db",
    ),
    System(
        "volume",
        (
            EXCHANGED + VOLUME,
            MIGRATION.replace("db", "{db}") + "command = migrate {release}\n"
            "{later}mounts = /srv/web:/data\n",
            WEB + "ready = notify\nrequires = migrate\n{first}mounts = /srv/web/files:/data\n",
        ),
        (*APPLY, "v2: reload"),
    ),
    System(
        "stop-first",
        (
            MIGRATION.replace("requires = db\n", "command = migrate {release}\n"),
            OVERLAP + "ready = notify\nrequires = migrate\nstop_first = true\n",
        ),
        (*APPLY, "restart web"),
    ),
    System(
        "rejected-replicas",
        (WEB + "replicas = 2\nready = notify\nlisten = 127.0.0.1:8000\n" + HEALTH,),
        (*APPLY, "v2: reload", *CONTROL_REPLICAS, "stop web-2"),
    ),
    System(
        "rejected-overlap",
        (OVERLAP.replace(" {release}", "") + "ready = notify\n" + HEALTH,),
        ("v2: restart web", "v1: restart web", "v2: reload", "reexec", "stop web", "start web"),
    ),
    System(
        "revert",
        (WEB + "ready = notify\nauto_revert = true\n", PROXY + "command = proxy {release}\n"),
        (*APPLY, "v2: reload", *CONTROL_WEB),
        survivor="web",
    ),
    System(
        "revert-replicas",
        (REPLICAS + "auto_revert = true\nrestart = never\n",),
        (*APPLY, *CONTROL_REPLICAS),
        survivor="web",
    ),
    System(
        "revert-overlap",
        (OVERLAP + "ready = notify\nauto_revert = true\n",),
        (*APPLY, "v2: reload", *CONTROL_WEB),
        survivor="web",
    ),
)
