"""Check whether a master can set cgroup limits, and whether its unit can then restart."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from contextlib import suppress
from errno import EBUSY

from lowsuper.core.base.errors import KernelError, UnsupportedError
from lowsuper.core.spec.model import outlives_master
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.process.killdomain import instance_id
lazy from lowsuper.cgroup import limits, paths
lazy from lowsuper.check.conditions import StartConditions
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import ConfigOrigin
lazy from lowsuper.linux import systemd


def require_limits(spec: MasterSpec, parent: str = "") -> None:
    """Raise KernelError or UnsupportedError if a master cannot set its limits.

    The master starts in the cgroup `parent`, or by default in that of this process.
    """
    wanted = limits.find_controllers(each for daemon in spec.daemons for each in daemon.cgroup)
    if spec.cgroup is None:
        parent = parent or paths.instance_parent(instance_id(spec))
        limits.require_controllers(parent, wanted, os.getpid())
    else:
        limits.require_master_cgroup(spec, wanted)


def check_new_limits(
    active: MasterSpec, daemons: Collection[DaemonSpec], master: int, vital: Collection[str]
) -> Iterator[ConfigProblem]:
    """Report the limits that a running master cannot set, as errors for `vital` daemons."""
    for daemon in (each for each in daemons if each.cgroup and active.files):
        wanted = limits.find_controllers(daemon.cgroup)
        try:
            limits.require_controllers(paths.instance_parent(instance_id(active)), wanted, master)
        except UnsupportedError:
            return  # see `host_support`
        except KernelError as error:
            is_error = daemon.name in vital and error.errno != EBUSY  # the processes may exit
            yield ConfigProblem(_find_origin(daemon), error.advice, daemon.name, is_error=is_error)


def restart_warnings(conditions: StartConditions, daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    """Warn of a smart daemon whose limits keep systemd from starting the next master."""
    if daemon.cgroup and outlives_master(daemon) and _lacks_subgroup(conditions):
        reason = (
            "systemd cannot restart a unit without DelegateSubgroup= (systemd 254) while a smart "
            "daemon with limits is running"
        )
        advice = "run the master in a scope; see RUNNING UNDER SYSTEMD in lowsuper(8)"
        yield ConfigProblem(_find_origin(daemon), reason, daemon.name, advice, is_error=False)


def _lacks_subgroup(conditions: StartConditions) -> bool:
    """Examine the unit of a running master, or else the one that would run the file."""
    spec = conditions.spec
    if spec.cgroup or spec.jail or not spec.files or not systemd.is_booted():
        return False
    if conditions.is_master:
        with suppress(UnsupportedError):
            return limits.lacks_subgroup(paths.instance_parent(instance_id(spec)))
        return False
    name = os.path.basename(spec.files[0]).removesuffix(".ini")
    unit = systemd.read_unit(f"lowsuper@{name}.service", "DelegateSubgroup", "ExecStart")
    is_in_unit = "ExecStart" in unit and "--scope" not in unit["ExecStart"].split()
    return is_in_unit and not unit.get("DelegateSubgroup")


def _find_origin(daemon: DaemonSpec) -> ConfigOrigin:
    first = daemon.cgroup[0]
    return daemon.origin.of_key(f"cgroup_{first.file.replace('.', '_')}", first.value)
