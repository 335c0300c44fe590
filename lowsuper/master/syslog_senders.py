"""Find the daemon that has sent a message to `syslog-socket`.

A sender does not wait for the master, so it has often exited. Since Linux 6.16, its pidfd still
tells its cgroup. Otherwise only a main process is known by its pid, and any other by its tag.

A search of all runs is slow beside many daemons, so it begins with the daemon of the last message
from the same pid or cgroup.
"""

from __future__ import annotations

import os

from lowsuper.core.base.aliases import strip_alias
from lowsuper.linux import process_identity
from lowsuper.linux.pidfd import exit_info, is_running
from lowsuper.log.syslog_messages import TagTable
from lowsuper.process.daemon_run import DaemonRun
from lowsuper.process.spawn import peek_main_pid
lazy from lowsuper.cgroup import paths
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.master.context import MasterContext
lazy from lowsuper.master.daemons.manager import DaemonRunner
lazy from lowsuper.process.protocols import TrackedRun

type Runs = list[tuple[str, TrackedRun]]
type SenderKey = tuple[str, int]

MAX_RECENT = 4096


class SenderFinder:
    """Searches the runs of the daemons and of their lifecycle commands."""

    def __init__(self, context: MasterContext, runner: DaemonRunner) -> None:
        self._context = context
        self._runner = runner
        self.tags = TagTable()
        self._recent: dict[SenderKey, tuple[str, RunId | None]] = {}  # see `_recall`

    def identify(self, pid: int, uid: int, pidfd: int, line: str) -> str:
        """Return the name of the sender's daemon or "", or raise OSError."""
        if pid <= 0:  # the sender is outside of our pid namespace
            return ""
        info = exit_info(pidfd) if pidfd >= 0 else None
        cgroup = info.cgroup_id if info else 0
        unique_pidfd = pidfd if info else -1  # on older kernels, all pidfds have one inode
        keys = [("pid", pid), ("cgroup", cgroup)] if cgroup else [("pid", pid)]
        name = next(filter(None, map(self._recall, keys)), "")
        if not name or self._search(self._list_runs(name), pid, unique_pidfd, cgroup) != name:
            name = self._search(self._list_runs(), pid, unique_pidfd, cgroup)
        self._remember(keys, name)
        if name:
            self.tags.learn(uid, line, strip_alias(name))
            return name
        if is_running(pid):
            return ""
        name = self.tags.guess(uid, line, self._uid_of)
        # A known cgroup would have matched that of the daemon.
        runs = self._list_runs(name) if name else ()
        return name if any(not (cgroup and run.leaf) for _, run in runs) else ""

    def _remember(self, keys: list[SenderKey], name: str) -> None:
        if len(self._recent) >= MAX_RECENT:
            self._recent.clear()
        self._recent |= dict.fromkeys(keys, (name, self._find_current_run(name)))

    def _recall(self, key: SenderKey) -> str:
        """Return the daemon of the last message with this key, or "". This is only a guess."""
        name, run = self._recent.get(key, ("", None))
        # After a new start, the sender may be an old instance, which has another name.
        return name if run == self._find_current_run(name) else ""

    def _find_current_run(self, name: str) -> RunId | None:
        current = self._runner.table.current.get(name)
        return None if current is None else current.run

    def _list_runs(self, name: str = "") -> Runs:
        """Return the runs of one daemon, or by default of all."""
        table = self._runner.table
        others: Runs = [(run.name, run) for run in table.kept.values()]
        if self._runner.commands is not None:
            others += self._runner.commands.list_runs()
        if not name:
            return [*table.current.items(), *others]
        current = [(name, table.current[name])] if name in table.current else []
        return [*current, *(each for each in others if each[0] == name)]

    def _search(self, runs: Runs, pid: int, pidfd: int, cgroup: int) -> str:
        found = (
            name
            for name, run in runs
            if (cgroup and run.leaf and run.leaf.id == cgroup) or _is_main(run, pid, pidfd)
        )
        return next(found, "") or self._find_by_domain(pid, runs)

    def _uid_of(self, name: str) -> int | None:
        spec = self._context.supervisor.specs.get(name)
        return None if spec is None else self._context.users.uid_of(spec)

    def _find_by_domain(self, pid: int, runs: Runs) -> str:
        keepers = {run.keeper_pid: name for name, run in runs}
        for ancestor in process_identity.ancestors_of(pid):
            if ancestor in keepers:
                return keepers[ancestor]
        path = paths.directory_of(process_identity.cgroup_of(pid))
        owner = paths.find_owner(path) if path else None
        return owner.daemon if owner and owner.instance == self._context.domains.instance else ""


def _is_main(run: TrackedRun, pid: int, pidfd: int) -> bool:
    """Compare pidfds if possible, because a namespace init reports no pid for a reaped process."""
    if not run.known_pid and isinstance(run, DaemonRun):  # the keeper's report may still be queued
        return pid == peek_main_pid(run.channel_fd)
    if min(pidfd, run.known_pidfd) < 0 or run.known_pid not in (pid, run.keeper_pid):
        return pid == run.known_pid
    return os.path.sameopenfile(pidfd, run.known_pidfd)
