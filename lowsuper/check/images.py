"""The parts of `check` and `doctor` that concern OCI images."""

from __future__ import annotations

import os
import shutil

from lowsuper.check.jail import JailSystemFacts
from lowsuper.check.kernel_features import DEGRADED, OK, ReportRow
from lowsuper.check.start_preview import find_first_command
from lowsuper.config.daemon.images import IMAGE_ROOT
from lowsuper.core.base.errors import ConfigError, suppress
from lowsuper.core.reload.succession import find_exclusive_mounts
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.jail import JailSpec
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import ConfigProblem, EnvChange
from lowsuper.image.pull import TOOLS
from lowsuper.image.resolve import resolve_images
from lowsuper.process.image_tree import ImageTree
from lowsuper.process.plan import build_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.core.spec.values import BindMount, Command


def check_images(spec: MasterSpec) -> tuple[MasterSpec, list[ConfigProblem]]:
    """Apply the cached images to a configuration, fetching nothing; return it and the problems."""
    try:
        resolved = resolve_images(spec, fetch=False, is_check=True)
    except ConfigError as error:
        return _without_new_volumes(error.spec or spec), list(error.problems)
    resolved = _without_new_volumes(resolved)
    problems = list(resolved.notices[len(spec.notices) :])
    for daemon in resolved.daemons:
        if daemon.image is not None and daemon.root != IMAGE_ROOT:
            problems += _check_programs(daemon)
            problems += _check_mounts(daemon, resolved)
    return resolved, problems


def shared_mount_warnings(spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Warn about each mount that two runs or replicas of a container write to simultaneously."""
    writers: dict[tuple[str, str], list[DaemonSpec]] = {}
    for daemon in spec.daemons:
        for source in sorted(find_exclusive_mounts(daemon)):
            writers.setdefault((replica_set_of(daemon) or daemon.name, source), []).append(daemon)
    for (name, source), (daemon, *others) in writers.items():
        if others or daemon.overlap:
            key = "replicas" if others else "overlap"
            reason = f"with {key}, several containers write here, and lock files may not work"
            advice = f"for a database, remove {key}"
            origin = daemon.origin.of_key("mounts", source)
            yield ConfigProblem(origin, reason, name, advice, is_error=False)


def _without_new_volumes(spec: MasterSpec) -> MasterSpec:
    """Omit the mounts whose source the master will create."""

    def is_new(mount: BindMount) -> bool:
        return mount.is_volume and not os.path.lexists(mount.source)

    daemons = (
        daemon.replace(mounts=tuple(each for each in daemon.mounts if not is_new(each)))
        for daemon in spec.daemons
    )
    return spec.replace(daemons=tuple(daemons))


def _check_mounts(daemon: DaemonSpec, spec: MasterSpec) -> Iterator[ConfigProblem]:
    may_change = bool(spec.hooks or daemon.pre_start or daemon.devices)
    may_change |= bool(daemon.requires or daemon.wants or daemon.after)
    for target, errno in ImageTree(daemon, spec.daemons).errors.items():
        reason = f"cannot mount {target}: {os.strerror(errno)}"
        origin = daemon.origin.of_key("mounts", target)
        yield ConfigProblem(origin, reason, daemon.name, is_error=not may_change)


def _check_programs(daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    """Report the programs that a daemon's image lacks, unless PATH is only known at the start."""
    if daemon.envfile or any(x.name == "PATH" for x in (*daemon.env_default, *daemon.env_expand)):
        return
    if not daemon.expand_command:
        yield from _check_program(daemon, "command")
    if daemon.pre_start and (first := find_first_command(daemon)):
        yield from _check_program(first, "pre_start")
    for key, probe in (("ready", daemon.ready), ("health", daemon.health)):
        if probe is not None and probe.kind == "exec":
            with suppress(ValueError):  # a command that cannot be parsed names no program
                yield from _check_probe(daemon, key, parse_command(probe.target))


def _check_probe(daemon: DaemonSpec, key: str, command: Command) -> Iterator[ConfigProblem]:
    """Warn about a program that is in neither the daemon's PATH nor the master's."""
    prober = daemon.replace(command=command, expand_command="")
    inherited = prober.replace(env=(EnvChange("PATH", os.environ.get("PATH")),))
    if any(_check_program(inherited, key)):
        yield from (each.replace(is_error=False) for each in _check_program(prober, key))


def _check_program(daemon: DaemonSpec, key: str) -> Iterator[ConfigProblem]:
    environment = build_environment({}, (*daemon.image_env, *daemon.env))
    facts = JailSystemFacts(environment.variables, JailSpec(daemon.root, keeps=daemon.mounts))
    program = daemon.command.argv[0]
    if daemon.expand_command and any(char in program for char in "$'\"\\"):
        return  # the program is only known at the start
    if not facts.find_program(program, daemon.chdir or "/"):
        origin = daemon.origin.replace(key=key, value=daemon.command.text)
        reason = f"program {program} not found in the image"
        yield ConfigProblem(origin, reason, daemon.name, is_error=not daemon.mounts)


def check_tools() -> Iterator[ReportRow]:
    """Yield a `doctor` result for each program that fetching an image requires."""
    for name in TOOLS:
        if path := shutil.which(name):
            yield ReportRow(f"program {name}", OK, path)
        else:
            effect, advice = "only cached images can be run", f"apt install {name}"
            yield ReportRow(f"program {name}", DEGRADED, "not installed", effect, advice)
