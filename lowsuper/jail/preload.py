"""Import the modules that a jailed master needs before its root directory changes.

`sys.path` lists host directories. After the change of root, a file that the jail has at such a path
would be imported and run as root, so imports from files are then disabled. Modules that most jails
do not need at startup are only read into memory, and executed when they are first imported.
"""

from __future__ import annotations

import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

MODULES = {
    "master": (
        "resource",
        "select",
        "termios",
        "lowsuper.config.daemon.keys",
        "lowsuper.config.instance.options",
        "lowsuper.core.base.jsonline",
        "lowsuper.core.report.history",
        "lowsuper.core.report.messages",
        "lowsuper.core.reload.succession",
        "lowsuper.control.handlers",
        "lowsuper.jail.handover",
        "lowsuper.linux.locks",
        "lowsuper.log.backlog",
        "lowsuper.log.drain",
        "lowsuper.log.output",
        "lowsuper.log.tail",
        "lowsuper.log.tee",
        "lowsuper.log.terminal",
        "lowsuper.master.main_loop",
        "lowsuper.master.master",
        "lowsuper.master.release",
        "lowsuper.process.auxiliary",
        "lowsuper.process.seccomp_filter",
        "lowsuper.process.rlimits",
        "lowsuper.process.signals",
        "lowsuper.process.spare",
        "lowsuper.core.reload.succession",
        "lowsuper.core.spec.hook",
        "lowsuper.core.spec.jail",
        "lowsuper.core.spec.legion",
        "lowsuper.core.spec.machine",
        "lowsuper.core.supervisor",
        "lowsuper.core.master.overlap",
        "lowsuper.core.master.replicas",
        "lowsuper.core.master.rollout",
        "lowsuper.core.master.watched_files",
    ),
    "pidfile": (
        "lowsuper.cgroup.foreign",
        "lowsuper.core.spec.command",
        "lowsuper.core.daemon.smart",
        "lowsuper.pidfile.adopt",
        "lowsuper.pidfile.file",
        "lowsuper.pidfile.smart_run",
        "lowsuper.pidfile.manual_adopt",
        "lowsuper.process.script",
    ),
    "commands": (
        "lowsuper.core.daemon.lifecycle",
        "lowsuper.core.spec.lifecycle",
        "lowsuper.master.commands",
        "lowsuper.master.command_spawn",
    ),
    "devices": ("lowsuper.core.master.devices", "lowsuper.master.devices"),
    "templates": ("lowsuper.core.spec.template", "lowsuper.process.variables"),
    "mounts": ("lowsuper.core.spec.protection", "lowsuper.process.private_mounts"),
    "limits": ("lowsuper.cgroup.limits", "lowsuper.jail.cgroups"),
    "envfile": ("lowsuper.process.envfile",),
    "listen": ("lowsuper.process.listen",),
    "demand": ("lowsuper.process.activation",),
    "monitoring": (
        "lowsuper.probes.command",
        "lowsuper.probes.readiness",
        "lowsuper.probes.sockets",
    ),
    "http": ("lowsuper.probes.http",),
    "output": ("re", "unicodedata", "warnings", "lowsuper.probes.output", "lowsuper.log.relay"),
    "relays": ("lowsuper.log.reopen", "lowsuper.master.relays"),
    "hooks": ("lowsuper.hooks.file_actions", "lowsuper.hooks.runner"),
    "title": ("prctl",),
    "caps": ("lowsuper.linux.capabilities",),
    "drop": ("traceback",),
    "users": ("difflib",),
    "json": ("lowsuper.core.base.jsonline",),
    "times": (
        "cronsim",
        "datetime",
        "random",
        "lowsuper.timers.scheduler",
        "lowsuper.timers.zones",
    ),
}
"""Lazily imported modules, by the feature that needs them; see `list_modules`."""

DEFERRED = (
    "lowsuper.control.adopt",
    "lowsuper.control.commands",
    "lowsuper.control.context",
    "lowsuper.control.describe",
    "lowsuper.control.describe_changes",
    "lowsuper.control.follow",
    "lowsuper.control.handlers",
    "lowsuper.control.permissions",
    "lowsuper.control.protocol",
    "lowsuper.control.queries",
    "lowsuper.control.reload",
    "lowsuper.control.server",
    "lowsuper.control.waiting",
    "lowsuper.control.worker",
    "lowsuper.core.base.bpf",
    "lowsuper.core.base.serialize",
    "lowsuper.core.master.overlap",
    "lowsuper.core.master.replicas",
    "lowsuper.core.master.rollout",
    "lowsuper.core.master.watched_files",
    "lowsuper.core.reload.changes",
    "lowsuper.core.reload.names",
    "lowsuper.core.reload.succession",
    "lowsuper.core.daemon.spare_policy",
    "lowsuper.core.spec.legion",
    "lowsuper.core.spec.machine",
    "lowsuper.core.spec.replicas",
    "lowsuper.core.spec.seccomp",
    "lowsuper.core.spec.syscalls",
    "lowsuper.jail.handover",
    "lowsuper.linux.fork",
    "lowsuper.linux.inherited_fds",
    "lowsuper.linux.locks",
    "lowsuper.linux.unix",
    "lowsuper.log.output",
    "lowsuper.log.streams",
    "lowsuper.log.tail",
    "lowsuper.process.auxiliary",
    "lowsuper.process.seccomp_filter",
    "lowsuper.process.signals",
    "lowsuper.process.spare",
    "lowsuper.process.worker",
)
"""Modules that are executed on first use. They must not access files when they are imported.

Each module that they import must be listed here too, or be loaded by `MODULES["master"]`.
"""


class _DeferredFinder:
    """An import finder for modules whose bytecode is already in memory."""

    def __init__(self) -> None:
        self.specs: dict[str, ModuleSpec] = {}

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec only once, because its loader would read the file the second time."""
        return self.specs.pop(name, None)

    def add(self, name: str) -> bool:
        """Read a module's bytecode; return False unless `lowsuper.importer` provides it."""
        package = name.rpartition(".")[0]
        __import__(package)
        for finder in sys.meta_path:
            if (spec := finder.find_spec(name, sys.modules[package].__path__)) is not None:
                if getattr(spec.loader, "data", None) is not None:
                    self.specs[name] = spec
                break
        return name in self.specs


_deferred = _DeferredFinder()


def list_modules(spec: MasterSpec) -> list[str]:
    """Return the modules that a jailed master may need for this configuration."""
    from lowsuper.core.spec.model import (
        ON_DEMAND,
        has_lifecycle_commands,
        has_private_mounts,
        is_scheduled,
        needs_monitoring,
    )

    daemons, is_root = spec.daemons, spec.master_as_root
    has_users = spec.user or spec.group or any(each.user or each.group for each in daemons)
    needs = {
        "master": True,
        "pidfile": any(each.pidfile for each in daemons),
        "commands": has_lifecycle_commands(spec),
        "devices": any(each.devices for each in daemons),
        "templates": any(
            each.env_default
            or each.env_expand
            or each.expand_command
            or each.envfile_syntax != "sh"
            for each in daemons
        ),
        "mounts": any(map(has_private_mounts, daemons))
        or (spec.jail is not None and spec.jail.standard_mounts),
        "limits": any(each.cgroup for each in daemons),
        "envfile": any(each.envfile for each in daemons),
        "listen": any(each.listen for each in daemons),
        "demand": any(each.start == ON_DEMAND for each in daemons),
        "monitoring": any(map(needs_monitoring, daemons)),
        "http": any("http" in _probe_types(each) for each in daemons),
        "output": any("log" in _probe_types(each) for each in daemons),
        "relays": has_users
        or spec.caps is not None
        or (spec.jail is not None and spec.jail.users is not None)
        or any(each.log is not None and each.log.piped for each in daemons),
        "hooks": spec.hooks,
        "title": spec.procname_master or spec.auto_procname,
        "caps": spec.caps is not None and not is_root,
        "drop": (spec.user, spec.group, spec.caps) != (None, None, None) and not is_root,
        "users": has_users,
        "json": spec.log_format == "json",
        "times": any(map(is_scheduled, daemons)),
    }
    return [name for need, names in MODULES.items() if needs[need] for name in names]


def _probe_types(spec: DaemonSpec) -> set[str]:
    """Return the probe types of a daemon's readiness and health checks."""
    return {each.kind for each in (spec.ready, spec.health) if each is not None}


def preload(spec: MasterSpec) -> None:
    """Import or read every module that a jailed master may need for this configuration."""
    for name in list_modules(spec):
        if name not in DEFERRED:
            __import__(name)
    for name in DEFERRED:
        if name not in sys.modules and not _deferred.add(name):
            __import__(name)


def disable_imports() -> None:
    """Disable all further imports except those of deferred, built-in and frozen modules."""
    from _frozen_importlib import BuiltinImporter, FrozenImporter

    sys.path[:] = []
    sys.path_hooks[:] = []
    sys.path_importer_cache.clear()
    sys.meta_path[:] = [_deferred, BuiltinImporter, FrozenImporter]
