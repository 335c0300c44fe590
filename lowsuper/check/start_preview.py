"""Expand a daemon's environment and command as its next start will, without starting anything."""

from __future__ import annotations

import os
from errno import EINVAL

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.lifecycle import parse_lifecycle_command
from lowsuper.process import envfile, variables
from lowsuper.process.plan import MASTER_PREFIX, MASTER_VARIABLES, build_plan, inherit_environment

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.process.plan import Environment, SpawnPlan, UserIdentity

_CREDENTIALS = "/proc/self/credentials"  # only a placeholder: a credential is never a program


def find_first_command(daemon: DaemonSpec) -> DaemonSpec | None:
    """Return a daemon with the command that its start runs first, or None if that has a prefix."""
    if not daemon.pre_start:
        return daemon
    line = parse_lifecycle_command(daemon.pre_start[0])
    if line.privileged or line.may_fail:
        return None
    mode = "systemd" if daemon.expand_command == "systemd" else ""
    return daemon.replace(command=line.command, expand_command=mode)


def locate_files(daemon: DaemonSpec, directory: str) -> DaemonSpec:
    """Return a daemon whose environment files are relative to `directory`."""

    def locate(paths: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(
            "-" * x.startswith("-") + os.path.join(directory, x.removeprefix("-")) for x in paths
        )

    return daemon.replace(envfile=locate(daemon.envfile), expand_file=locate(daemon.expand_file))


def preview_plan(
    daemon: DaemonSpec, common: Environment, identity: UserIdentity | None
) -> tuple[SpawnPlan | None, list[str]]:
    """Return a plan with a daemon's programs, unless they are unknown, and the template errors.

    `daemon` is a result of `locate_files`. `path_refusals` reports the unusable files.
    """
    uid = os.geteuid() if identity is None else identity.uid
    mode, text = daemon.expand_command, daemon.command.text
    try:
        changes = variables.read_env_changes(daemon, common.variables, uid, _CREDENTIALS)
        base = inherit_environment(daemon, common)
        plan = build_plan(
            daemon.name, daemon.command, base, identity=identity, env_overrides=changes
        )
        if mode == "systemd" and any(x in text for x in (MASTER_PREFIX, *MASTER_VARIABLES)):
            return None, []  # only the start sets these variables
        if mode:
            values = variables.read_variables(daemon, common.variables, uid)
            plan = variables.expand_command(plan, mode, text, values)
    except KernelError as error:
        is_template = error.errno == EINVAL and error.call != envfile.CALL
        return None, [f"{error.call} {error.subject}: {error.advice}"] if is_template else []
    return plan, []
