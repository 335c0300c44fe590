"""Find, adopt and track smart daemons through their pidfiles.

For each pidfile, the master holds a lock and keeps a record for the next master
(`pidfile.records`). `find_running` reads the pidfile and the record, inspects the processes in
them, lets `pidfile.verify.decide` choose one and watches it. A pidfd is opened before the
inspection and polled after it, so the watched process is always the verified one.
"""

from __future__ import annotations

import os

from lowsuper.core.base.errors import KernelError, LowsuperError, suppress
from lowsuper.core.events import (
    LookupFailed,
    PidfileChanged,
    PidfileLocked,
    PidfileWriteFailed,
    ProcessFound,
    ProcessNotFound,
)
from lowsuper.core.spec.identity import is_same_process
from lowsuper.linux import procfs, statedir
from lowsuper.linux.inotify import locate_file
from lowsuper.pidfile import records
from lowsuper.pidfile.domain import (
    CgroupKillDomain,
    CommandKillDomain,
    KeeperKillDomain,
    KillDomainFinder,
    find_launched_pid,
)
from lowsuper.pidfile.file import read_pidfile, remove_pidfile, write_pidfile
from lowsuper.pidfile.launcher import LauncherTracker
from lowsuper.pidfile.process_group import GroupKillDomain
from lowsuper.pidfile.registry import PidfileRegistry, SmartDaemonEntry
from lowsuper.pidfile.smart_run import SmartDaemonRun
from lowsuper.pidfile.verify import (
    IN_DOMAIN,
    RECORDED,
    AdoptionDecision,
    DaemonRecord,
    PidfileClaim,
    PidfileContents,
    decide,
    matches,
)
from lowsuper.process import program

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.cgroup.leaf import LeafCgroup
    from lowsuper.core.base.units import Ns, RunId
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.saved_state import SavedSmart
    from lowsuper.core.spec.identity import ProcessId, ProcessInfo
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.linux.inotify import FileSignature, FileWatcher
    from lowsuper.pidfile.manual_adopt import ManualAdoptions
    from lowsuper.process.context import ProcessContext
    from lowsuper.process.daemon_run import DaemonRun
    from lowsuper.process.killdomain import KillDomainManager
    from lowsuper.process.plan import UserIdentity

    OpenedProcess = tuple[int, ProcessInfo]


class SmartDaemonManager:
    """Manages the smart daemons of one master."""

    def __init__(
        self,
        context: ProcessContext,
        domains: KillDomainManager,
        watcher: FileWatcher,
        *,
        create_run: Callable[[DaemonSpec, RunId], SmartDaemonRun],
        post: Callable[[str, DaemonEvent], None],
    ) -> None:
        """Create a manager with no daemons.

        `create_run` creates an empty run and registers it with the master.
        """
        loop, log_line = context.loop, context.log_line
        self._loop, self._watcher, self._children = loop, watcher, context.children
        self._create_run, self._post, self._log_line = create_run, post, log_line
        self._domain_finder = KillDomainFinder(domains)
        self._entries: dict[str, SmartDaemonEntry] = {}
        self._released: dict[tuple[str, str | None], str] = {}  # the paths of running daemons
        self._registry = PidfileRegistry(loop, watcher, post, log_line)
        self._launchers = LauncherTracker(loop, self._registry, post)
        self._identities: Mapping[str, UserIdentity] = {}
        self._search_path: tuple[str, ...] = ()
        self._smart: tuple[DaemonSpec, ...] = ()
        self._helper = context.spawner.identify_helper()
        self._stale: dict[
            str, tuple[int, Ns]
        ] = {}  # a pidfile's ctime, and until when to ignore it
        self._adoptions: ManualAdoptions | None = None  # created on first use

    # Configuration.

    def configure(
        self, spec: MasterSpec, identities: Mapping[str, UserIdentity], search_path: tuple[str, ...]
    ) -> None:
        """Apply a configuration. `search_path` lists the directories of PATH."""
        self._identities, self._search_path, self._registry.instance = (
            identities,
            search_path,
            spec.name,
        )
        self._smart = tuple(daemon for daemon in spec.daemons if daemon.pidfile is not None)
        configured = {(daemon.name, daemon.pidfile) for daemon in self._smart}
        self._released = {key: path for key, path in self._released.items() if key in configured}

    def open(self, spec: MasterSpec) -> None:
        """Open the state directory.

        Raises:
            KernelError: The directory is unavailable or untrusted.
        """
        self._registry.open(spec)

    def prepare_for(self, spec: MasterSpec, identity: UserIdentity) -> None:
        """Create the state directory for the user that the master is about to switch to.

        Raises:
            KernelError: The directory cannot be created.
        """
        directory = spec.state_dir or statedir.default_directory(identity.uid)
        statedir.prepare_for(directory, identity.uid, identity.gid)

    def close(self) -> None:
        """Release all locks and descriptors; the daemons keep running."""
        for entry in self._entries.values():
            entry.release_lock()
        self._entries.clear()
        self._launchers.close()
        if self._adoptions is not None:
            self._adoptions.close()
        self._registry.close()

    # Re-exec: see `master.restore`.

    def save_state(self) -> SavedSmart:
        """Return the locks and records for `resume` after a re-exec."""
        pidfiles = {name: entry.save_state() for name, entry in self._entries.items()}
        return {"store": self._registry.save_state(), "pidfiles": pidfiles}

    def prepare_exec(self) -> None:
        """Let keeper processes survive the re-exec, even if their records could not be saved."""
        for entry in self._entries.values():
            if entry.daemon_run is not None and not entry.daemon_run.over:
                self._registry.detach(entry)

    def resume(self, specs: Mapping[str, DaemonSpec], saved: SavedSmart) -> None:
        """Restore the locks and records. Call `find_running` next for each running daemon."""
        if saved["store"] is not None:
            self._registry.resume(*saved["store"])
        for name, pidfile in saved["pidfiles"].items():
            self._entries[name] = SmartDaemonEntry.resume(specs[name], pidfile)

    def rebuild_record(self, spec: DaemonSpec, path: str, pid: int, alive_at: Ns) -> None:
        """Rebuild a daemon's record after a re-exec from a release that passes no records.

        `path` is the pidfile. The main process `pid` was running at `alive_at`; a process that
        started later has merely reused the pid.
        """
        entry = self._entries[spec.name] = SmartDaemonEntry(spec, path)
        if self._registry.store.load(path)[0] is not None:
            return
        opened = procfs.open_process(pid)
        if opened is not None:
            pidfd, process = opened
            os.close(pidfd)
            if procfs.monotonic_start_time(process.id.start) <= alive_at:
                entry.record = DaemonRecord(
                    path, records.boot_id(), main=process.id, exe=process.exe
                )

    # Manual adoption, which overrides the pidfile.

    def request_adoption(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Register a process for manual adoption; see `ManualAdoptions`."""
        if self._adoptions is None:
            from lowsuper.pidfile.manual_adopt import ManualAdoptions

            self._adoptions = ManualAdoptions(
                self._registry,
                self._domain_finder,
                self._children,
                self._helper,
                self._find_other_daemon,
            )
        return self._adoptions.request_adoption(spec, pid, uid)

    def cancel_adoption(self, name: str) -> None:
        """Cancel a daemon's pending manual adoption."""
        if self._adoptions is not None:
            self._adoptions.cancel_adoption(name)

    def _adopt_requested(self, entry: SmartDaemonEntry) -> ProcessFound | None:
        """Adopt the process that the operator specified, or return None if there is none."""
        adoption = None if self._adoptions is None else self._adoptions.find(entry.spec.name)
        if adoption is None:
            return None
        reading = read_pidfile(entry.path)
        pidfd, process, reason = adoption
        if not procfs.is_alive(pidfd):
            return None
        is_inner = entry.spec.ns_pid and not entry.spec.daemonize
        finding = ""
        if reading.pid != (process.inner_pid if is_inner else process.id.pid):
            detail = f"contains pid {reading.pid}" if reading.pid else reading.reason
            finding = f"the pidfile {entry.path} {detail}"
        return self._adopt(
            entry, (os.dup(pidfd), process), AdoptionDecision("named", reason, finding)
        )

    # Actions requested by the state machine.

    @property
    def count(self) -> int:
        """The number of managed smart daemons."""
        return len(self._entries)

    def lock_of(self, name: str) -> records.PidfileLock | None:
        """Return the lock on a daemon's pidfile, if this master holds it."""
        entry = self._entries.get(name)
        return None if entry is None else entry.lock

    def stale_ready_file(self, name: str) -> FileSignature:
        """Return the recorded state of a daemon's readiness file before its launch."""
        record = self._entries[name].record
        return record.ready_file if record and record.boot_id == records.boot_id() else None

    def find_running(
        self, spec: DaemonSpec, run: RunId
    ) -> ProcessFound | ProcessNotFound | LookupFailed | PidfileLocked:
        """Check whether a smart daemon is running, and start watching it if so.

        A running daemon keeps its relative pidfile when the working directory moves, also across a
        reload. The path is resolved again before the next launch.
        """
        result = self._look_up(spec, run)
        entry = self._entries[spec.name]
        is_absent = isinstance(result, ProcessNotFound) and entry.daemon_run is None
        with suppress(FileNotFoundError):  # the working directory was removed
            if is_absent and entry.path != locate_file(spec.pidfile or ""):
                self.release(spec)
                return self._look_up(spec, run)
        return result

    def confirm_main(self, name: str) -> ProcessFound | None:
        """Return the watched main process if it is running, whatever the pidfile contains."""
        entry = self._entries[name]
        if entry.daemon_run is None or (opened := self._open_recorded(entry)) is None:
            return None
        return self._watch(entry.daemon_run, opened, RECORDED)

    def _look_up(
        self, spec: DaemonSpec, run: RunId
    ) -> ProcessFound | ProcessNotFound | LookupFailed | PidfileLocked:
        entry = self._entries.get(spec.name)
        if entry is None:
            path = self._released.pop((spec.name, spec.pidfile), "")
            entry = self._entries[spec.name] = SmartDaemonEntry(spec, path)
        if entry.run != run:
            entry.run, entry.daemon_run = run, None
        try:
            if entry.lock is None:
                held = self._registry.take_lock(entry)
                if held is not None:
                    return held
            return self._adopt_requested(entry) or self._check_pidfile(entry)
        except (LowsuperError, OSError) as error:
            return LookupFailed(run, f"cannot check pidfile {entry.path}: {error}")

    def write_daemon_pidfile(
        self, spec: DaemonSpec, run: RunId
    ) -> ProcessFound | PidfileWriteFailed:
        """Write the pidfile on behalf of a running daemon."""
        entry = self._entries[spec.name]
        daemon_run = entry.daemon_run
        assert daemon_run is not None, "the daemon must be running"
        assert entry.run == run, "the pidfile must be checked before the launch"
        pid = daemon_run.pid or daemon_run.launched_pid
        opened = procfs.open_process(pid) if pid else None
        if opened is None:
            return self._exited_result(run, daemon_run.known_pid, daemon_run)
        try:
            write_pidfile(entry.path, pid)
        except KernelError as error:
            os.close(opened[0])
            return PidfileWriteFailed(run, f"cannot write pidfile {entry.path}: {error}")
        entry.written_pid = pid
        return self._accept(entry, daemon_run, opened, "the pidfile was written by lowsuper")

    def remove_daemon_pidfile(self, spec: DaemonSpec, run: RunId) -> None:
        """Remove a pidfile that lowsuper wrote, unless it now contains another pid."""
        entry = self._entries.get(spec.name)
        if entry is None or not entry.written_pid or entry.run != run:
            return
        pid, entry.written_pid = entry.written_pid, 0
        try:
            remove_pidfile(entry.path, pid)
        except KernelError as error:
            self._log_line(f"{spec.name}: {error}")

    def release(self, spec: DaemonSpec) -> None:
        """Stop managing a daemon and unlock its pidfile. The caller releases the run."""
        entry = self._entries.pop(spec.name, None)
        if entry is None:
            return
        is_over = entry.daemon_run is None or entry.daemon_run.over
        if entry.record is not None and is_over:
            try:
                self._registry.store.remove(entry.path)
            except (LowsuperError, OSError) as error:
                self._log_line(f"{spec.name}: {error}")
        elif not is_over:
            self._released[spec.name, spec.pidfile] = entry.path
            try:
                self._launchers.update(entry, is_released=True)
            except (LowsuperError, OSError) as error:
                self._log_line(f"{spec.name}: {error}")
            self._registry.detach(entry)
        entry.release_lock()

    def before_launch(self, spec: DaemonSpec, leaf: LeafCgroup, ready_file: FileSignature) -> None:
        """Record the cgroup in which a daemon is about to be launched.

        If this master is killed from here on, the next one can wait for the pidfile or stop the
        launch.
        """
        entry = self._entries[spec.name]
        entry.daemon_run, entry.survives = None, True
        self._registry.save(entry, _launch_record(entry, ready_file).replace(leaf=leaf.path))

    def after_launch(
        self,
        spec: DaemonSpec,
        run: RunId,
        daemon_run: SmartDaemonRun,
        launch: DaemonRun,
        ready_file: FileSignature,
    ) -> None:
        """Track a launched daemon, and record its shim or namespace init if it has one.

        If the master is killed before this, that keeper kills its domain, because it has not been
        allowed to survive.
        """
        entry = self._entries[spec.name]
        entry.run, entry.daemon_run = run, daemon_run
        if launch.domain_type == "cgroup":
            return
        entry.survives = launch.channel_fd < 0
        kind, keeper = "", None
        try:
            opened = procfs.open_process(launch.pid)
        except OSError as error:
            # Without a record, the keeper dies with the master.
            self._log_line(
                f"{spec.name}: {error}; the next master will restart the "
                "daemon instead of adopting it"
            )
            return
        if opened is not None:
            os.close(opened[0])
            kind, keeper = launch.domain_type, opened[1].id
        record = _launch_record(entry, ready_file).replace(keeper_kind=kind, keeper=keeper)
        self._registry.save(entry, record)

    # Process lookup.

    def _exited_result(self, run: RunId, pid: int, daemon_run: SmartDaemonRun) -> ProcessFound:
        """Return a placeholder result for a daemon whose exit is about to be reported."""
        return ProcessFound(run, pid, 0, 0, daemon_run.domain_type, self._loop.now(), "")

    def _check_pidfile(self, entry: SmartDaemonEntry) -> ProcessFound | ProcessNotFound:
        reading = read_pidfile(entry.path)
        changed, until = self._stale.get(entry.path, (0, 0))
        if reading.pid and reading.changed == changed and self._loop.now() < until:
            reading = reading.replace(pid=0, reason="was left by the previous run")
        recorded = self._open_recorded(entry)
        daemon_run = entry.daemon_run
        if (
            recorded is None
            and daemon_run is not None
            and daemon_run.pid
            and not daemon_run.has_exited
        ):
            return self._exited_result(entry.run, daemon_run.pid, daemon_run)
        named: OpenedProcess | None = None
        try:
            named = self._open_named(entry, reading, recorded)
            claim = self._make_claim(entry, reading, named, recorded)
            decision = decide(entry.path, claim, named and named[1], recorded and recorded[1])
            chosen = named if decision.which == "named" else recorded
            if not decision.which or chosen is None:
                result = self._handle_absent(entry, decision)
                if isinstance(result, ProcessNotFound) and daemon_run is not None and named is None:
                    return result.replace(main_exited=_was_rewritten(entry, reading))
                if entry.daemon_run is None:
                    entry.stale_pid = reading.pid
                    self._mark_stale(entry, reading)
                return result
            if not procfs.is_alive(chosen[0]):
                gone = (
                    f"the pidfile {entry.path} refers to pid {reading.pid}, which has just exited"
                )
                return self._handle_absent(entry, decision.replace(finding=gone, noteworthy=True))
            watched = entry.daemon_run is not None and entry.daemon_run.is_watching(chosen[1].id)
            if watched and decision.finding:
                return ProcessNotFound(entry.run, decision.finding, True, True)
            return self._adopt(entry, (os.dup(chosen[0]), chosen[1]), decision)
        finally:
            for pidfd in {opened[0] for opened in (named, recorded) if opened is not None}:
                os.close(pidfd)

    def _mark_stale(self, entry: SmartDaemonEntry, reading: PidfileContents) -> None:
        """Ignore the current pidfile during the next launch if a new pid namespace reuses its pid.

        The time is limited, because some programs do not rewrite a file that has their own pid.
        """
        spec = entry.spec
        if spec.ns_pid and not spec.daemonize:
            timeout = min(spec.freq, spec.start_timeout or spec.freq)
            self._stale[entry.path] = reading.changed, self._loop.now() + timeout

    def _open_recorded(self, entry: SmartDaemonEntry) -> OpenedProcess | None:
        """Open the watched or recorded main process, if it is still running."""
        daemon_run, record = entry.daemon_run, entry.record
        if daemon_run is not None and daemon_run.pid and not daemon_run.has_exited:
            opened = procfs.open_process(daemon_run.pid)
            if opened is None or is_same_process(opened[1].id, daemon_run.identity):
                return opened
        elif daemon_run is None and record is not None and record.main is not None:
            opened = procfs.open_process(record.main.pid)
            if opened is None or matches(record, opened[1], records.boot_id()):
                return opened
        else:
            return None
        os.close(opened[0])
        return None

    def _open_named(
        self, entry: SmartDaemonEntry, reading: PidfileContents, recorded: OpenedProcess | None
    ) -> OpenedProcess | None:
        """Open the process in the pidfile. Return `recorded` itself if the pids are equal."""
        number = reading.pid
        is_inner = entry.spec.ns_pid and not entry.spec.daemonize
        # A reload command may run outside the daemon's pid namespace.
        is_inner = is_inner and not self._is_from_command(entry, number)
        if number and is_inner:
            keeper = self._domain_finder.find_keeper(entry.record)
            number = procfs.translate_pid(number, keeper) if keeper else 0
        if not number:
            return None
        if recorded is not None and recorded[1].id.pid == number:
            return recorded
        opened = procfs.open_process(number)
        if opened is not None and is_inner and opened[1].inner_pid != reading.pid:
            # Race: the pid was reused between its translation and pidfd_open(2).
            os.close(opened[0])
            return None
        return opened

    def _is_from_command(self, entry: SmartDaemonEntry, pid: int) -> bool:
        """Return whether a process was started by the daemon's `reload_command`."""
        if entry.daemon_run is None:
            return self._domain_finder.is_from_command(entry.record, pid)
        return any(command.contains(pid) for command in entry.daemon_run.commands)

    def _make_claim(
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
            zombie_parent = procfs.describe_zombie_parent(reading.pid) if is_outer else ""
            return PidfileClaim(reading, os.getpid(), zombie_parent=zombie_parent)
        spec, daemon_run = entry.spec, entry.daemon_run
        is_launched = daemon_run is not None and daemon_run.launched_pid == named[1].id.pid
        is_command = not is_launched and self._is_from_command(entry, named[1].id.pid)
        if is_launched or is_command:
            in_domain, other = True, ""
        else:
            in_domain, other = self._domain_finder.classify(spec.name, entry.record, named[1])
        if not in_domain and not other:
            other = self._find_other_daemon(spec, named[1])
        if not in_domain and isinstance(entry.program, bool):
            directory = os.path.abspath(spec.chdir or ".")
            entry.program = program.look_up_program(spec.command, self._search_path, directory)
        identity = self._identities.get(spec.name)
        # A pidfile owned by the daemon's user may select any process in the kill domain, but not
        # another user's process outside it or in a privileged `reload_command`.
        users = () if identity is None or not in_domain or is_command else (identity.uid,)
        return PidfileClaim(
            reading,
            os.getpid(),
            in_domain,
            other,
            program=None if isinstance(entry.program, bool) else entry.program,
            text=spec.command.text,
            owners=(os.geteuid(), *users),
            helpers=(self._helper,),
            has_init=spec.ns_pid and spec.ns_init,
            user=0 if identity is None or identity.uid == os.geteuid() else identity.uid,
        )

    def _find_other_daemon(self, spec: DaemonSpec, process: ProcessInfo) -> str:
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
            if keeper and (keeper == pid or procfs.is_descendant(pid, keeper)):
                return other.name
            if record is not None and matches(record, process, records.boot_id()):
                return other.name
        ancestor = procfs.parent_of(pid)
        while ancestor > 1 and ancestor not in self._children:
            ancestor = procfs.parent_of(ancestor)
        opened = procfs.open_process(ancestor) if ancestor > 1 else None
        if opened is None:
            return ""
        os.close(opened[0])
        has_keeper = opened[1].exe_id == self._helper and procfs.is_descendant(pid, ancestor)
        return "another daemon of this master" if has_keeper else ""

    # Handling the lookup result.

    def _handle_absent(
        self, entry: SmartDaemonEntry, decision: AdoptionDecision
    ) -> ProcessFound | ProcessNotFound:
        """Handle a lookup that accepted no process, adopting any left from an earlier start."""
        has_exited = False
        if entry.daemon_run is None:
            leaves = self._drop_foreign(
                entry, self._domain_finder.open_leaves(entry.spec.name, entry.record)
            )
            # A recorded main process would have been accepted if it were still running.
            has_exited = entry.record is not None and entry.record.main is not None
            first = find_launched_pid(leaves) if entry.spec.daemonize and not has_exited else 0
            keeper, leaves = self._open_keeper(entry, leaves)
            if leaves or keeper >= 0 or self._has_commands(entry):
                self._start_adopted_run(entry, leaves, keeper)
            opened = procfs.open_process(first) if first else None
            if opened is not None:
                # The pidfile was removed, or the master was killed before writing it.
                reason = f"found in the daemon's cgroup, although {decision.finding}"
                return self._adopt(entry, opened, decision.replace(reason=reason))
            has_exited = has_exited or entry.spec.daemonize  # only lowsuper writes this pidfile
        has_remaining = entry.daemon_run is not None and not entry.daemon_run.over
        return ProcessNotFound(
            entry.run,
            decision.finding,
            has_remaining,
            decision.noteworthy,
            has_remaining and has_exited,
            self._launchers.update(entry) if has_remaining else None,
        )

    def _adopt(
        self, entry: SmartDaemonEntry, opened: OpenedProcess, decision: AdoptionDecision
    ) -> ProcessFound:
        """Adopt a verified process and its kill domain, taking ownership of the pidfd."""
        process = opened[1]
        if entry.lock is not None and decision.reason not in (RECORDED, IN_DOMAIN):
            entry.lock.write_settings("")  # the process may not stem from the last launch
        if entry.daemon_run is None:
            leaves = self._drop_foreign(
                entry, self._domain_finder.leaves_of(entry.spec.name, entry.record, process)
            )
            keeper, leaves = self._open_keeper(entry, leaves)
            self._start_adopted_run(entry, leaves, keeper)
            if not leaves and keeper < 0:
                self._track_groups(entry)
        assert entry.daemon_run is not None
        if entry.spec.daemonize:
            entry.written_pid = process.id.pid
            if decision.finding:
                self._rewrite(entry)
        reason = decision.reason
        if decision.finding and decision.finding not in reason:
            reason = f"{reason}, though {decision.finding}"
        return self._accept(entry, entry.daemon_run, opened, reason)

    def _track_groups(self, entry: SmartDaemonEntry) -> None:
        """Give a daemon that was started outside lowsuper a kill domain of process groups."""
        daemon_run, record = entry.daemon_run, entry.record
        assert daemon_run is not None
        groups = GroupKillDomain(self._loop, daemon_run.on_domain)
        daemon_run.adopt(groups)
        if record is not None and record.main is not None and record.boot_id == records.boot_id():
            with suppress(OSError):  # as in `_accept`
                groups.add(record.main, record.group)

    def _rewrite(self, entry: SmartDaemonEntry) -> None:
        """Rewrite the missing or incorrect pidfile of a running daemon."""
        try:
            write_pidfile(entry.path, entry.written_pid)
        except KernelError as error:
            self._log_line(f"{entry.spec.name}: cannot write pidfile {entry.path}: {error}")
            self._post(entry.spec.name, PidfileChanged())  # makes the state machine retry

    def _accept(
        self,
        entry: SmartDaemonEntry,
        daemon_run: SmartDaemonRun,
        opened: OpenedProcess,
        reason: str,
    ) -> ProcessFound:
        """Watch the process and record it."""
        found, process = self._watch(daemon_run, opened, reason), opened[1]
        group = 0
        if daemon_run.groups is not None:
            with suppress(OSError):  # the main process is still supervised
                daemon_run.groups.add(process.id)
            group = daemon_run.groups.own_group(process.id.pid)
        before = entry.record or DaemonRecord(entry.path, "")
        record = before.replace(
            boot_id=records.boot_id(),
            main=process.id,
            exe=process.exe,
            stale_pid=None,
            launcher=None,
            launcher_status=None,
            commands=_identify_commands(daemon_run),
            group=group,
        )
        self._launchers.forget(entry.path)
        if record != entry.record or not (entry.is_saved and entry.survives):
            self._registry.save(entry, record)
        for command in daemon_run.commands:
            if command.command is None:
                command.let_survive()
        return found

    def accept_reported(
        self, daemon_run: SmartDaemonRun, opened: OpenedProcess, reason: str
    ) -> ProcessFound:
        """Accept one of a run's own processes as its main process, taking ownership of the pidfd.

        The run may be that of a plain daemon.
        """
        if daemon_run.is_plain:
            return self._watch(daemon_run, opened, reason)
        entry = self._entries[daemon_run.name]
        if entry.spec.daemonize:
            entry.written_pid = opened[1].id.pid
            self._rewrite(entry)
        return self._accept(entry, daemon_run, opened, reason)

    def _watch(
        self, daemon_run: SmartDaemonRun, opened: OpenedProcess, reason: str
    ) -> ProcessFound:
        pidfd, process = opened
        daemon_run.watch_main(process.id, pidfd)
        if daemon_run.launched_pid != process.id.pid:
            self._children[process.id.pid] = daemon_run.on_main_exit
        started_at = procfs.monotonic_start_time(process.id.start)
        return ProcessFound(
            daemon_run.run,
            process.id.pid,
            process.uid,
            process.gid,
            daemon_run.domain_type,
            started_at,
            reason,
        )

    def _has_commands(self, entry: SmartDaemonEntry) -> bool:
        """Return whether the recorded shim of a reload command is still running."""
        pidfds = self._domain_finder.open_commands(entry.record)
        for pidfd in pidfds:
            os.close(pidfd)
        return bool(pidfds)

    def _drop_foreign(self, entry: SmartDaemonEntry, leaves: list[LeafCgroup]) -> list[LeafCgroup]:
        """Release the cgroups that are recorded for another pidfile and return the rest.

        An earlier master may have used this daemon's name for a different daemon.
        """
        own_leaf = "" if entry.record is None else entry.record.leaf
        if all(leaf.path == own_leaf for leaf in leaves):
            return leaves
        kept = []
        for leaf in leaves:
            if self._registry.owner_of(leaf.path) in ("", entry.path):
                kept.append(leaf)
            else:
                leaf.release()
        return kept

    def _open_keeper(
        self, entry: SmartDaemonEntry, leaves: list[LeafCgroup]
    ) -> tuple[int, list[LeafCgroup]]:
        """Return a daemon's kill domain as either (keeper pidfd, []) or (-1, leaf cgroups).

        A daemon in a pid namespace may have a cgroup for its limits, but its domain is the
        namespace.
        """
        is_inner = entry.record is not None and entry.record.keeper_kind == "pidns"
        keeper = self._domain_finder.open_keeper(entry.record) if is_inner or not leaves else -1
        if keeper < 0:
            return -1, leaves
        for leaf in leaves:
            leaf.close()
        return keeper, []

    def _start_adopted_run(
        self, entry: SmartDaemonEntry, leaves: list[LeafCgroup], keeper: int
    ) -> None:
        """Create the run of an adopted daemon, which then owns `leaves` and the `keeper` pidfd."""
        daemon_run = entry.daemon_run = self._create_run(entry.spec, entry.run)
        entry.survives = True
        before = entry.record or DaemonRecord(entry.path, "")
        daemon_run.commands += (
            CommandKillDomain(self._loop, pidfd, -1, daemon_run.on_command_end)
            for pidfd in self._domain_finder.open_commands(entry.record)
        )
        if leaves:
            daemon_run.adopt(CgroupKillDomain(self._loop, leaves, daemon_run.on_domain))
            entry.record = before.replace(leaf=leaves[0].path, keeper_kind="", keeper=None)
        elif keeper >= 0:
            daemon_run.adopt(
                KeeperKillDomain(self._loop, before.keeper_kind, keeper, daemon_run.on_domain)
            )
        else:
            entry.record = before.replace(leaf="", keeper_kind="", keeper=None)
        entry.is_saved = entry.is_saved and entry.record == before


def _identify_commands(daemon_run: SmartDaemonRun) -> tuple[ProcessId, ...]:
    """Return the shims of the reload commands that have started a successor."""
    shims = []
    for command in daemon_run.commands:
        if command.command is None and (opened := procfs.open_process(command.pid)):
            os.close(opened[0])
            shims.append(opened[1].id)
    return tuple(shims)


def _launch_record(entry: SmartDaemonEntry, ready_file: FileSignature) -> DaemonRecord:
    """Return the record of a new launch, without its kill domain."""
    # In a pid namespace, every launch may write the same pid.
    stale_pid = None if entry.spec.ns_pid or entry.spec.daemonize else entry.stale_pid
    return DaemonRecord(entry.path, records.boot_id(), ready_file=ready_file, stale_pid=stale_pid)


def _was_rewritten(entry: SmartDaemonEntry, reading: PidfileContents) -> bool:
    """Return whether a launch that has no verified main process has written a new pid."""
    stale_pid = None if entry.record is None else entry.record.stale_pid
    return stale_pid is not None and reading.pid not in (0, stale_pid)
