"""Draw configurations from the tables of daemon keys and master options.

A setting gets its values from its type, so a new key or option of a known type is drawn without an
edit. The keys of `[machine]` have a table of their own, which is never used: they would set up the
disks, interfaces, sysctls and reboots of the host.
"""

from __future__ import annotations

import re
import tempfile
from collections.abc import Collection
from pathlib import Path
from random import Random
from zlib import crc32

from lowsuper.config.daemon.keys import KEYS, KeyDefinition
from lowsuper.config.instance import options
from lowsuper.config.instance.options import OPTIONS, OptionDefinition
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from tests.integration.comparisons.sandbox import BUSY_PORT, HOME

Row = KeyDefinition | OptionDefinition
Configuration = dict[str, dict[str, str]]
"""The settings of each daemon by its name, and the master's options under MASTER."""

MASTER = "master"
DAEMONS = ("a", "b", "c")

EXCLUDED_TARGETS = {
    options.JAIL: "it can create links on the host; the jail's comparison adds its own jail",
    options.CGROUP: "it changes the host's tree of cgroups",
    options.LEGION: "it names remote addresses",
    options.DAEMON: "an unnamed daemon's name depends on the history; sections cover the keys",
    options.CRON: "likewise",
}
EXCLUDED = {  # by a pattern for the name
    "cgroup_.*": "it enables controllers in the host's tree of cgroups",
    "u?mount-.*|file-write": "it can write to the kernel's controls, or mount a device",
    "tty": "it opens a device of the host",
    "netns|network|publish": "it joins or creates networks, and runs pasta",
    "image|entrypoint|hosts": "it pulls from a remote registry",
    "legion|legion-user": "it needs a legion",
    "root": "it needs a root file system",
    "wait-for-(interface|mountpoint)": "it waits for the host",
    "name|instance": "a running master keeps its name, and a section has one",
    "control|exit-when-done|exit-on-reload": "the master would exit before it can be compared",
    "chdir2": "it is a hook, whose effect on relative paths depends on when they are first used",
}

# In a value, {own} is a name and {port} a port that no other setting has.
_OUTPUT = (f"{HOME}/out/{{own}}.1", f"{HOME}/out/{{own}}.2", "relative/{own}")
_INPUT = (f"{HOME}/input1", f"{HOME}/input2")
_USERS = ("nobody", "daemon")
_COMMANDS = ("/bin/true", "/bin/true again")
_ADDRESSES = ("127.0.0.1:{port}", "0.0.0.0:{port}", *_OUTPUT)

_BY_TYPE = {  # or by one alternative of a type such as PATH|none, in either case
    "address": _ADDRESSES,
    "boolean": ("true", "true", "false"),
    "command": _COMMANDS,
    "directory": (f"{HOME}/one", f"{HOME}/two"),
    "group": ("nogroup", "daemon"),
    "integer": ("2", "3"),
    "mode": ("660", "666"),
    "name": ("one", "two"),
    "names": ("one", "two"),
    "path": _OUTPUT,
    "signal": ("TERM", "INT"),
    "size": ("900M", "1G"),
    "time": ("10h", "20h"),  # which never passes during a round
    "user": _USERS,
    "count": ("500", "600"),
    "address [name]": (*_ADDRESSES, "127.0.0.1:{port} web"),
    "capability,...": ("kill", "kill,chown"),
    "code,...": ("0,3", "0,4"),
    "file:path": tuple(f"file:{each}" for each in _OUTPUT),
    "format": ("rfc3339",),
    "handler:arguments": (*(f"mkdirs:{x}" for x in _OUTPUT), f"mkdirs:{HOME}/two 755 nobody"),
    "hostname": ("one", "two"),
    "message": ("one", "two"),
    "minute hour day month weekday": ("0 0 29 2 *", "1 0 29 2 *"),
    "name: value": ("X-One: 1", "X-Two: 2"),
    "name:path": tuple(f"secret:{each}" for each in _INPUT),
    "name=template": ("TEMPLATE=$PATH", "TEMPLATE=2"),
    "name=value": ("{own}=1", "{own}=2"),
    "namespace,...": ("uts", "ipc", "mount"),
    "nice": ("19",),
    "origin": ("http://one.invalid", "http://two.invalid"),
    "path command": (f"{HOME}/input1 /bin/true",),
    "path handler:arguments": (f"{HOME}/input1 print:touched",),
    "pattern": ("*.one", "*.two"),
    "prefix": ("one", "two"),
    "priority": ("0",),
    "probe": tuple(f"exec:{each}" for each in _COMMANDS),
    "source:target": (f"{HOME}/one:{HOME}/two", f"{HOME}/two:{HOME}/one:ro"),
    "suffix": ("one", "two"),
    "title": ("one", "two"),
    "variable": ("INHERITED",),
    "zone": ("UTC", "Europe/Rome"),
    "[-]path": _INPUT,
}
_SHORT = ("100ms", "200ms")
_BY_NAME = {  # where the values of the type would be invalid, or make a round slow
    "requires|wants|after": ("a",),
    "stop_timeout|reload-mercy": ("2s", "3s"),
    "min_uptime|ready_every|health_grace": _SHORT,
    "health_every": ("1s", "2s"),
    "umask": ("002", "007"),
    "max-fd|limit-nproc": ("50000", "60000"),
    "rlimit_nproc": ("50000", "60000"),  # it counts the user's processes on the whole host
    "log|log_stderr": (*_OUTPUT, "stdout", "stderr", "null", "ring"),  # never the host's syslog
    "seccomp": ("off", "default", "strict"),
    "start": ("auto", "on-demand", "manual"),  # `early` is for lowsuper-init
    "control-socket": _OUTPUT[:2],
    "control-allow": ("nobody status", "@daemon status,restart"),
    "state-dir|runtime-dir|image-dir": ("/run/{own}.1", "/run/{own}.2"),
    "wait-for-(fs|file)": _INPUT,
    "binsh": ("/bin/sh",),
    "ignore-options": ("threads",),
}
_COMPANIONS = {  # the keys without which a key has no effect, or a daemon would not start
    "pidfile|freq|notifypid|daemonize": {"daemonize": "true", "pidfile": _OUTPUT[0]},
    "health_.*|probe_timeout": {"health": "exec:/bin/true"},
    "ready_every": {"ready": "exec:/bin/true"},
    "health": {"health_every": "1s"},
    "log_(max.*|backups|direct|timestamps)": {"log": _OUTPUT[0]},
    "idle_stop": {"start": "on-demand", "listen": _ADDRESSES[0]},
    "start|overlap": {"listen": _ADDRESSES[0]},
    "timezone|jitter": {"at": "0 0 29 2 *"},
    "ns_init": {"ns_pid": "true"},
}
_MISSING = "/run/missing/{own}"
_MISTAKES = {  # by type: values that parse, but that the host cannot provide
    "address": (f"127.0.0.1:{BUSY_PORT}", _MISSING, _INPUT[0]),
    "address [name]": (f"127.0.0.1:{BUSY_PORT}", _MISSING, _INPUT[0]),
    "command": (_MISSING, _INPUT[0]),
    "directory": (_INPUT[0], f"{_INPUT[0]}/below"),
    "group": ("missing",),
    "path": (_MISSING, f"{HOME}/one"),
    "user": ("missing",),
    "[-]path": (_MISSING,),
    "name:path": (f"secret:{_MISSING}",),
}


def _look_up(table: dict, name: str) -> list:
    return [value for pattern, value in table.items() if re.fullmatch(pattern, name)]


def _is_drawn(row: Row) -> bool:
    is_excluded_target = isinstance(row, OptionDefinition) and row.target in EXCLUDED_TARGETS
    return not is_excluded_target and not _look_up(EXCLUDED, row.names[0])


DRAWN_KEYS = [row for row in KEYS if _is_drawn(row) and row.field != "command"]
DRAWN_OPTIONS = [row for row in OPTIONS if _is_drawn(row)]


def list_values(row: Row) -> list[str]:
    """Return valid values of a setting, or nothing if its type is new."""
    if special := _look_up(_BY_NAME, row.names[0]):
        return list(special[0])
    values = []
    for form in row.value_type.split("|"):
        required = re.sub(r"(?<=\w)\[.*", "", form)  # SIZE of SIZE[:SIZE]
        if required.lower() in _BY_TYPE:
            values += _BY_TYPE[required.lower()]
        elif re.fullmatch("[a-z-]+", form):
            values.append(form)
    return values


def _count_seconds(daemon: str) -> int:
    """Return how long a daemon sleeps, which tells its processes from the others."""
    return 100_000 + DAEMONS.index(daemon)


def belongs_to(daemon: str, subject: str) -> bool:
    """Return whether a subject in a snapshot is the status, a process or a file of a daemon."""
    pattern = rf"status {daemon}\b|process /bin/sleep {_count_seconds(daemon)}|file .*/{daemon}_"
    return bool(re.match(pattern, subject))


def _weigh(row: Row) -> int:
    """Favor the settings that concern files and users, because they affect each other most."""
    is_file = row.path not in ("", "hook", "watch")
    return 5 if is_file or row.value_type in ("mode", "user", "group") else 1


def render(config: Configuration) -> str:
    lines = ["[lowsuper]", "edition = 2"]
    for section, settings in config.items():
        if section != MASTER:
            is_job = settings.get("type") == "oneshot" or settings.keys() & {"at", "every"}
            seconds = 0 if is_job else _count_seconds(section)
            lines.append(f"[daemon:{section}]")
            settings = {"command": f"/bin/sleep {seconds}", "min_uptime": "0"} | settings  # noqa: PLW2901
        for name, value in settings.items():
            own = f"{section}_{name}".replace("-", "_")
            port = 10_000 + crc32(own.encode()) % 20_000
            lines.append(f"{name} = {value.format(own=own, port=port)}")
    return "\n".join(lines) + "\n"


class Generator:
    """Draws configurations that the parser accepts, and then edits or mistakes."""

    def __init__(self, seed: int, excluded: Collection[str] = ()) -> None:
        self.random = Random(seed)
        self._keys = [row for row in DRAWN_KEYS if row.names[0] not in excluded]
        self._options = [row for row in DRAWN_OPTIONS if row.names[0] not in excluded]

    def draw(self) -> Configuration:
        config: Configuration = {MASTER: {}, "a": {}, "b": {}}
        if self.random.random() < 0.3:  # which changes the meaning of many other settings
            config[MASTER]["uid"] = "nobody"
            config[MASTER]["master-as-root"] = self.random.choice(("true", "false"))
        for _ in range(self.random.randint(6, 26)):
            config = _keep_if_valid(config, self._add_setting(config))
        return config

    def edit(self, config: Configuration) -> Configuration:
        edits = (self._add_setting, self._change_setting, self._remove_setting, self._toggle_daemon)
        for edit in self.random.choices(edits, (4, 3, 3, 1), k=self.random.randint(2, 9)):
            config = _keep_if_valid(config, edit(config))
        return config

    def add_mistake(self, config: Configuration) -> Configuration:
        section = self._choose_section(config)
        rows = [x for x in self._list_rows(section) if x.value_type.lower() in _MISTAKES]
        # These would leave a master that no client can ask, or that waits as it should.
        rows = [x for x in rows if not x.names[0].startswith(("runtime-dir", "wait-for"))]
        row = self.random.choice(rows)
        value = self.random.choice(_MISTAKES[row.value_type.lower()])
        return _with_setting(config, section, row.names[0], value)

    def _choose_section(self, config: Configuration) -> str:
        return MASTER if self.random.random() < 0.4 else self.random.choice(list(config)[1:])

    def _list_rows(self, section: str) -> list:
        return self._options if section == MASTER else self._keys

    def _add_setting(self, config: Configuration) -> Configuration:
        section = self._choose_section(config)
        rows = self._list_rows(section)
        (row,) = self.random.choices(rows, list(map(_weigh, rows)))
        return _with_setting(config, section, row.names[0], self.random.choice(list_values(row)))

    def _change_setting(self, config: Configuration) -> Configuration:
        section = self._choose_section(config)
        rows = [row for row in self._list_rows(section) if row.names[0] in config[section]]
        if not rows:
            return config
        row = self.random.choice(rows)
        return _with_setting(config, section, row.names[0], self.random.choice(list_values(row)))

    def _remove_setting(self, config: Configuration) -> Configuration:
        section = self._choose_section(config)
        settings = dict(config[section])
        if settings:
            del settings[self.random.choice(list(settings))]
        if section != MASTER:
            settings = _add_companions(settings)
        return config | {section: settings}

    def _toggle_daemon(self, config: Configuration) -> Configuration:
        name = self.random.choice(DAEMONS[1:])
        if name not in config:
            return config | {name: {}}
        return {section: settings for section, settings in config.items() if section != name}


def _with_setting(config: Configuration, section: str, name: str, value: str) -> Configuration:
    settings = config[section] | {name: value}
    return config | {section: settings if section == MASTER else _add_companions(settings)}


def _add_companions(settings: dict[str, str]) -> dict[str, str]:
    added: dict[str, str] = {}
    for name in settings:
        for companions in _look_up(_COMPANIONS, name):
            added |= companions
    if "pidfile" in settings:
        settings = settings | {"daemonize": "true"}  # sleep(1) writes no pidfile
    return settings if added.keys() <= settings.keys() else _add_companions(added | settings)


def _keep_if_valid(config: Configuration, edited: Configuration) -> Configuration:
    """Return the edited configuration, unless its settings contradict each other."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "app.ini")
        path.write_text(render(edited))
        try:
            load_config([str(path)], {"PATH": "/bin"}, runs_commands=False)
        except ConfigError:
            return config
    return edited
