"""The working directory of each running daemon, for its probes and commands.

A path is resolved again for each start. Once a release link has been switched or a directory has
been replaced, the path no longer names the directory of the daemons that are already running. The
master therefore holds that directory open for the duration of a run.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from lowsuper.core.daemon import Backoff, Down, Finished, Stopping, Up
from lowsuper.linux.inherited_fds import InheritedFd
from lowsuper.linux.native import move_high
from lowsuper.process.namespaces import current_directory, has_own_root
from lowsuper.process.plan import encode
lazy from lowsuper.core.daemon import State
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.spec.values import ProbeSpec
lazy from lowsuper.linux.paths import pathpolicy
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.pidfile.smart_run import SmartDaemonRun
lazy from lowsuper.process.daemon_run import DaemonRun
lazy from lowsuper.process.plan import SpawnPlan

type AnyRun = DaemonRun | SmartDaemonRun


class RunDirectories:
    """Holds one descriptor for each directory in which daemons were started."""

    def __init__(self, context: MasterContext) -> None:
        self._supervisor = context.supervisor
        self._master_directory = context.exec_context.directory
        self._fds: dict[str, int] = {}  # by daemon name; -1: the configured path applies
        self._counts: dict[int, int] = {}  # the number of daemons, by descriptor
        self._shared: dict[tuple[int, int], int] = {}  # descriptors, by device and inode
        self._keys: dict[int, tuple[int, int]] = {}  # the reverse of `_shared`

    def on_state_change(self, name: str, state: State, daemon_run: AnyRun | None) -> None:
        """Hold the directory of a run that was adopted or has its own root; release it later."""
        # A reload leaves a smart daemon running, and adopts it again.
        survives = daemon_run is not None and not (daemon_run.over or daemon_run.is_plain)
        if isinstance(state, Up):
            self._hold_once(name, state.pid)
        elif isinstance(state, Down | Finished | Backoff) and not survives:
            self.release(name)

    def hold_all(self, runs: Mapping[str, AnyRun]) -> None:
        """Record the directories of the runs that have none yet."""
        for name, daemon_run in runs.items():
            if not daemon_run.over:
                self._hold_once(name, daemon_run.known_pid)

    def _hold_once(self, name: str, pid: int) -> None:
        spec = self._supervisor.specs.get(name)
        if spec is not None and name not in self._fds:
            self._master_directory.visit(spec, lambda: self.hold(spec, pid))

    def hold(self, spec: DaemonSpec, pid: int = 0) -> None:
        """Record the directory that a daemon's path names now.

        The path is relative to the master's directory. A daemon with its own root needs `pid`, its
        main process, and is not recorded without it.
        """
        self.release(spec.name)
        is_confined = has_own_root(spec)
        if is_confined and not pid:
            return
        fd = -1
        with suppress(OSError):  # the start reports it
            fd = _open_inside(spec, pid) if is_confined else self._open(spec.chdir)
        self._add(spec.name, fd)

    def _open(self, path: str | None) -> int:
        """Return the shared descriptor of a directory, or of the master's with None."""
        if path is None:
            return self._share(os.stat("."), ".")
        with pathpolicy.ResolvedPath(path, "enter") as found:
            return self._share(os.fstat(found.fd), f"/proc/self/fd/{found.fd}")

    def _share(self, status: os.stat_result, path: str) -> int:
        key = status.st_dev, status.st_ino
        if key not in self._shared:
            self._shared[key] = _open_directory(path)
            self._keys[self._shared[key]] = key
        return self._shared[key]

    def _add(self, name: str, fd: int) -> None:
        self._fds[name] = fd
        self._counts[fd] = self._counts.get(fd, 0) + 1

    def _locate(self, spec: DaemonSpec) -> str | None:
        """Return the present path of a run's directory, as the daemon sees it.

        The result is None if the directory has been removed or is out of reach.
        """
        fd = self._fds.get(spec.name, -1)
        is_confined = has_own_root(spec)
        state = self._supervisor.states.get(spec.name)
        pid = state.pid if isinstance(state, Up | Stopping) else 0
        if fd < 0 or (is_confined and not pid):
            return None
        root = f"/proc/{pid}/root" if is_confined else ""
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{fd}")
            return path if _names(root + path, fd) else None
        return None

    def list_paths(self) -> dict[str, str]:
        """Return the directory of each running daemon whose next start resolves its path again."""
        table = self._supervisor.table
        fds = {}
        for name, fd in self._fds.items():
            if name in table.configured and isinstance(table.states[name], Up):
                spec = table.specs[name]
                if not (spec.release or spec.generation or spec.root):
                    fds[name] = fd
        paths = {}
        for fd in set(fds.values()):  # most daemons share one
            with suppress(OSError):
                paths[fd] = os.readlink(f"/proc/self/fd/{fd}")
        return {name: paths[fd] for name, fd in fds.items() if fd in paths}

    def apply(self, spec: DaemonSpec, plan: SpawnPlan) -> SpawnPlan:
        """Return a plan that starts in the directory of a daemon's run."""
        fd = self._fds.get(spec.name, -1)
        is_inherited = spec.generation is None
        if fd >= 0 and is_inherited and not has_own_root(spec) and _names(spec.chdir or ".", fd):
            return plan  # the daemon's private mounts may hide the path
        path = self._locate(spec)
        return plan if path is None else plan.replace(chdir=encode(path))

    def for_probe(self, spec: DaemonSpec, probe: ProbeSpec | None) -> DaemonSpec:
        """Return a daemon whose `chdir` is the directory of its run, if a probe's path needs it."""
        path = self._locate(spec) if probe is not None and probe.kind in ("file", "unix") else None
        return spec if path is None else spec.replace(chdir=path)

    def rename(self, name: str, new_name: str) -> None:
        """Keep a running daemon's directory under a new name."""
        self.release(new_name)
        if name in self._fds:
            self._fds[new_name] = self._fds.pop(name)

    def release(self, name: str) -> None:
        """Forget the directory of a run that is over."""
        fd = self._fds.pop(name, None)
        if fd is None:
            return
        self._counts[fd] -= 1
        if not self._counts[fd] and fd >= 0:
            del self._counts[fd]
            self._shared.pop(self._keys.pop(fd, (0, 0)), None)
            os.close(fd)

    def close(self) -> None:
        """Forget all directories."""
        for name in tuple(self._fds):
            self.release(name)

    def save_state(self) -> dict[str, int]:
        """Return the state for `resume` after a re-exec."""
        return {name: InheritedFd(fd) for name, fd in self._fds.items()}

    def resume(self, saved: Mapping[str, int]) -> None:
        """Take over the descriptors returned by `save_state`."""
        for name, fd in saved.items():
            self._add(name, fd)


def _open_inside(spec: DaemonSpec, pid: int) -> int:
    """Open the directory of a daemon with its own root; return -1 if its path cannot change."""
    base = current_directory() if spec.root is None else "/"
    path = os.path.join(base, spec.chdir or "")
    root_fd = os.open(f"/proc/{pid}/root", os.O_PATH | os.O_CLOEXEC)
    try:
        with pathpolicy.ResolvedPath(path, "enter", confined=True, root_fd=root_fd) as found:
            link = f"/proc/self/fd/{found.fd}"
            is_absolute = spec.root is not None or os.path.isabs(spec.chdir or "")
            is_fixed = is_absolute and os.readlink(link) == os.path.normpath(path)
            return -1 if is_fixed else _open_directory(link)
    finally:
        os.close(root_fd)


def _open_directory(path: str) -> int:
    return move_high(os.open(path, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC))


def _names(path: str, fd: int) -> bool:
    with suppress(OSError):
        return os.path.samestat(os.stat(path), os.fstat(fd))
    return False
