"""Inspect the processes in a smart daemon's pidfile and record, for `pidfile.verify.decide`."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping

from lowsuper.core.spec.identity import is_same_process
from lowsuper.core.spec.model import script_shell_of
from lowsuper.linux import process_identity
from lowsuper.linux.paths.safepath import locate_file
from lowsuper.pidfile import records
from lowsuper.pidfile.verify import PidfileClaim, PidfileContents, matches
from lowsuper.process import program
lazy from lowsuper.core.spec.identity import ProcessInfo
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.linux.process_identity import OpenedProcess
lazy from lowsuper.pidfile.domain import KillDomainFinder
lazy from lowsuper.pidfile.registry import PidfileRegistry, SmartDaemonEntry
lazy from lowsuper.process.context import ProcessContext
lazy from lowsuper.process.plan import UserIdentity


class EvidenceCollector:
    """Collects the facts about a process that may be a daemon's main process."""

    def __init__(
        self,
        context: ProcessContext,
        entries: Mapping[str, SmartDaemonEntry],
        registry: PidfileRegistry,
        domain_finder: KillDomainFinder,
    ) -> None:
        """Create a collector. `entries` is the manager's table, which changes over time."""
        self._children = context.children
        self._entries = entries
        self._registry = registry
        self._domain_finder = domain_finder
        self._identities: Mapping[str, UserIdentity] = {}
        self._search_path: tuple[str, ...] = ()
        self._smart: tuple[DaemonSpec, ...] = ()
        self.helper = context.spawner.identify_helper()

    def configure(
        self,
        smart: tuple[DaemonSpec, ...],
        identities: Mapping[str, UserIdentity],
        search_path: tuple[str, ...],
    ) -> None:
        """Set the configured smart daemons, their users and the directories of PATH."""
        self._smart = smart
        self._identities = identities
        self._search_path = search_path

    def open_recorded(self, entry: SmartDaemonEntry) -> OpenedProcess | None:
        """Open the watched or recorded main process, if it is still running."""
        daemon_run = entry.daemon_run
        record = entry.record
        if daemon_run is not None and daemon_run.pid and not daemon_run.has_exited:
            opened = process_identity.open_process(daemon_run.pid)
            if opened is None or is_same_process(opened.process.id, daemon_run.identity):
                return opened
        elif daemon_run is None and record is not None and record.main is not None:
            opened = process_identity.open_process(record.main.pid)
            if opened is None or matches(record, opened.process, records.boot_id()):
                return opened
        else:
            return None
        os.close(opened.pidfd)
        return None

    def open_named(
        self, entry: SmartDaemonEntry, reading: PidfileContents, recorded: OpenedProcess | None
    ) -> OpenedProcess | None:
        """Open the process in the pidfile. Return `recorded` itself if the pids are equal."""
        number = reading.pid
        is_inner = entry.spec.ns_pid and not entry.spec.daemonize
        # A reload command may run outside the daemon's pid namespace.
        is_inner = is_inner and not self._is_from_command(entry, number)
        if number and is_inner:
            keeper = self._domain_finder.find_keeper(entry.record)
            number = process_identity.translate_pid(number, keeper) if keeper else 0
        if not number:
            return None
        if recorded is not None and recorded.process.id.pid == number:
            return recorded
        opened = process_identity.open_process(number)
        if opened is not None and is_inner and opened.process.inner_pid != reading.pid:
            # Race: the pid was reused between its translation and pidfd_open(2).
            os.close(opened.pidfd)
            return None
        return opened

    def _is_from_command(self, entry: SmartDaemonEntry, pid: int) -> bool:
        """Return whether a process was started by the daemon's `reload_command`."""
        if entry.daemon_run is None:
            return self._domain_finder.is_from_command(entry.record, pid)
        return any(command.contains(pid) for command in entry.daemon_run.commands)

    def make_claim(
        self,
        entry: SmartDaemonEntry,
        reading: PidfileContents,
        named: OpenedProcess | None,
        recorded: OpenedProcess | None,
    ) -> PidfileClaim:
        """Collect the facts that are needed to verify the process in the pidfile."""
        if named is recorded and named is not None:
            return PidfileClaim(reading, os.getpid())
        if named is None:
            is_outer = reading.pid and not entry.spec.ns_pid
            zombie_parent = process_identity.describe_zombie_parent(reading.pid) if is_outer else ""
            return PidfileClaim(reading, os.getpid(), zombie_parent=zombie_parent)
        spec = entry.spec
        in_domain, is_command, other = self._locate(entry, named)
        if not in_domain and isinstance(entry.program, bool):
            directory = os.path.abspath(spec.chdir or ".")
            entry.program = program.look_up_program(
                spec.command, self._search_path, directory, script_shell_of(spec)
            )
        expected = None if isinstance(entry.program, bool) else entry.program
        has_script_file = False
        if expected is not None and not in_domain:
            has_script_file = program.names_script_file(named.process, expected)
        identity = self._identities.get(spec.name)
        # A pidfile owned by the daemon's user may select any process in the kill domain, but not
        # another user's process outside it or in a privileged `reload_command`.
        users = () if identity is None or not in_domain or is_command else (identity.uid,)
        return PidfileClaim(
            reading,
            os.getpid(),
            in_domain,
            other,
            program=expected,
            text=spec.command.text,
            owners=(os.geteuid(), *users),
            helpers=(self.helper,),
            has_init=spec.ns_pid and spec.ns_init,
            user=0 if identity is None or identity.uid == os.geteuid() else identity.uid,
            now=time.time_ns(),
            has_script_file=has_script_file,
        )

    def _locate(self, entry: SmartDaemonEntry, named: OpenedProcess) -> tuple[bool, bool, str]:
        """Return (is in the kill domain, was started by a command, other owning daemon)."""
        pid = named.process.id.pid
        if entry.daemon_run is not None and entry.daemon_run.launched_pid == pid:
            return True, False, ""
        if self._is_from_command(entry, pid):
            return True, True, ""
        in_domain, other = self._domain_finder.classify(
            entry.spec.name, entry.record, named.process
        )
        if not in_domain and not other:
            other = self.find_other_daemon(entry.spec, named.process)
        return in_domain, False, other

    def find_other_daemon(self, spec: DaemonSpec, process: ProcessInfo) -> str:
        """Return a description of the other daemon that a process belongs to, or "".

        This is the fallback when the cgroup path is inconclusive. Keepers are recognized by the
        daemon's record, or as children of this master.
        """
        pid = process.id.pid
        for other in self._smart:
            if other.name == spec.name:
                continue
            entry = self._entries.get(other.name)
            if entry is not None and entry.lock is not None:
                record = entry.record
            else:  # not checked yet, or managed by another master
                record = self._registry.store.load(locate_file(other.pidfile or ""))[0]
            keeper = self._domain_finder.find_keeper(record)
            if keeper and (keeper == pid or process_identity.is_descendant(pid, keeper)):
                return other.name
            if record is not None and matches(record, process, records.boot_id()):
                return other.name
        ancestor = next(
            (each for each in process_identity.ancestors_of(pid) if each in self._children), 0
        )
        keeper_process = process_identity.find_process(ancestor)
        is_helper = keeper_process is not None and keeper_process.exe_id == self.helper
        has_keeper = is_helper and process_identity.is_descendant(pid, ancestor)
        return "another daemon of this master" if has_keeper else ""
