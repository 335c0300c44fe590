"""Find, adopt and track smart daemons through their pidfiles.

For each pidfile, the master holds a lock and keeps a record for the next master
(`pidfile.records`). `find_running` reads the pidfile and the record, inspects the processes in
them, lets `pidfile.verify.decide` choose one and watches it. A pidfd is opened before the
inspection and polled after it, so the watched process is always the verified one.
"""

from __future__ import annotations

import os

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.events import Absent, Found, HeldBy, NotNamed, PidfileTouched, Unseen
from lowsuper.core.identity import is_same
from lowsuper.linux import procfs, statedir
from lowsuper.pidfile import records
from lowsuper.pidfile.domain import KeeperDomain, LeafDomain, Territory, find_first
from lowsuper.pidfile.file import read_pidfile, remove_pidfile, write_pidfile
from lowsuper.pidfile.judge import Claim, Decision, Reading, Recorded, decide, matches
from lowsuper.pidfile.life import SmartLife
from lowsuper.pidfile.ward import Registry, Ward
from lowsuper.process import program

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.cgroup.leaf import Leaf
    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedSmart
    from lowsuper.core.identity import Process
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import Ns, RunId
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop
    from lowsuper.pidfile.vouch import Words
    from lowsuper.process.killdomain import Domains
    from lowsuper.process.life import Life
    from lowsuper.process.plan import Identity

    Opened = tuple[int, Process]


class Governor:
    """Manages the smart daemons of one master."""

    def __init__(
        self,
        loop: Loop,
        domains: Domains,
        watcher: Watcher,
        *,
        children: dict[int, Callable[[], None]],
        begin_life: Callable[[DaemonSpec, RunId], SmartLife],
        post: Callable[[str, DaemonEvent], None],
        say: Callable[[str], None],
        helper: tuple[int, int],
    ) -> None:
        """Create a manager with no daemons.

        `children` is the master's table of exit callbacks by pid. `create_run` creates an empty run
        and registers it with the master. `helper` is the device and inode of the helper program.
        """
        self._loop, self._watcher, self._children = loop, watcher, children
        self._begin_life, self._post, self._say = begin_life, post, say
        self._territory = Territory(domains)
        self._wards: dict[str, Ward] = {}
        self._registry = Registry(loop, watcher, post, say)
        self._identities: Mapping[str, Identity] = {}
        self._search: tuple[str, ...] = ()
        self._smart: tuple[DaemonSpec, ...] = ()
        self._helper = helper
        self._words: Words | None = None  # created on first use

    # Configuration.

    def use(
        self, spec: MasterSpec, identities: Mapping[str, Identity], search: tuple[str, ...]
    ) -> None:
        """Apply a configuration. `search_path` lists the directories of PATH."""
        self._identities, self._search, self._registry.instance = identities, search, spec.name
        self._smart = tuple(daemon for daemon in spec.daemons if daemon.pidfile is not None)

    def open(self, spec: MasterSpec) -> None:
        """Open the state directory.

        Raises:
            KernelError: The directory is unavailable or untrusted.
        """
        self._registry.open(spec)

    def prepare_for(self, spec: MasterSpec, identity: Identity) -> None:
        """Create the state directory for the user that the master is about to switch to.

        Raises:
            KernelError: The directory cannot be created.
        """
        directory = spec.state_dir or statedir.default_directory(identity.uid)
        statedir.prepare_for(directory, identity.uid, identity.gid)

    def close(self) -> None:
        """Release all locks and descriptors; the daemons keep running."""
        for ward in self._wards.values():
            ward.let_go()
        self._wards.clear()
        if self._words is not None:
            self._words.close()
        self._registry.close()

    # Re-exec: see `master.restore`.

    def hand_over(self) -> SavedSmart:
        """Return the locks and records for `resume` after a re-exec."""
        pidfiles = {name: ward.hand_over() for name, ward in self._wards.items()}
        return {"store": self._registry.hand_over(), "pidfiles": pidfiles}

    def prepare_exec(self) -> None:
        """Let keeper processes survive the re-exec, even if their records could not be saved."""
        for ward in self._wards.values():
            if ward.life is not None and not ward.life.over:
                self._registry.leave(ward)

    def resume(self, specs: Mapping[str, DaemonSpec], saved: SavedSmart) -> None:
        """Restore the locks and records. Call `find_running` next for each running daemon."""
        if saved["store"] is not None:
            self._registry.resume(*saved["store"])
        for name, pidfile in saved["pidfiles"].items():
            self._wards[name] = Ward.resume(specs[name], pidfile)

    def recall(self, spec: DaemonSpec, path: str, pid: int, alive_at: Ns) -> None:
        """Rebuild a daemon's record after a re-exec from a release that passes no records.

        `path` is the pidfile. The main process `pid` was running at `alive_at`; a process that
        started later has merely reused the pid.
        """
        ward = self._wards[spec.name] = Ward(spec, path)
        if self._registry.store.load(path)[0] is not None:
            return
        opened = procfs.open_process(pid)
        if opened is not None:
            pidfd, found = opened
            os.close(pidfd)
            if procfs.born_at(found.id.start) <= alive_at:
                ward.record = Recorded(path, records.boot_id(), main=found.id, exe=found.exe)

    # Manual adoption, which overrides the pidfile.

    def vouch(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Register a process for manual adoption; see `ManualAdoptions`."""
        if self._words is None:
            from lowsuper.pidfile.vouch import Words

            self._words = Words(
                self._registry, self._territory, self._children, self._helper, self._find_other
            )
        return self._words.vouch(spec, pid, uid)

    def withdraw(self, name: str) -> None:
        """Cancel a daemon's pending manual adoption."""
        if self._words is not None:
            self._words.withdraw(name)

    def _take_word(self, ward: Ward) -> Found | None:
        """Adopt the process that the operator specified, or return None if there is none."""
        word = None if self._words is None else self._words.find(ward.spec.name)
        if word is None:
            return None
        reading = read_pidfile(ward.path)
        pidfd, found, why = word
        if not procfs.is_alive(pidfd):
            return None
        is_inner = ward.spec.ns_pid and not ward.spec.daemonize
        finding = ""
        if reading.pid != (found.inner_pid if is_inner else found.id.pid):
            what = f"contains pid {reading.pid}" if reading.pid else reading.reason
            finding = f"the pidfile {ward.path} {what}"
        return self._take_over(ward, (os.dup(pidfd), found), Decision("named", why, finding))

    # Actions requested by the state machine.

    @property
    def count(self) -> int:
        """The number of managed smart daemons."""
        return len(self._wards)

    def holds(self, name: str) -> bool:
        """Return whether this master holds the lock on a daemon's pidfile."""
        ward = self._wards.get(name)
        return ward is not None and ward.lock is not None

    def look(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
        """Check whether a smart daemon is running, and start watching it if so."""
        ward = self._wards.get(spec.name)
        if ward is None:
            ward = self._wards[spec.name] = Ward(spec)
        if ward.run != run:
            ward.run, ward.life = run, None
        try:
            if ward.lock is None:
                held = self._registry.take_lock(ward)
                if held is not None:
                    return held
            return self._take_word(ward) or self._look(ward)
        except (LowsuperError, OSError) as error:
            return Unseen(run, f"cannot check pidfile {ward.path}: {error}")

    def name(self, spec: DaemonSpec, run: RunId) -> Found | NotNamed:
        """Write the pidfile on behalf of a running daemon."""
        ward = self._wards[spec.name]
        life = ward.life
        assert life is not None, "the daemon must be running"
        assert ward.run == run, "the pidfile must be checked before the launch"
        pid = life.launched_pid or life.pid
        opened = procfs.open_process(pid) if pid else None
        if opened is None:
            return self._find_ended(run, life.known_pid, life)
        try:
            write_pidfile(ward.path, pid)
        except KernelError as error:
            os.close(opened[0])
            return NotNamed(run, f"cannot write pidfile {ward.path}: {error}")
        ward.written = pid
        return self._accept(ward, life, opened, "lowsuper wrote its pidfile")

    def unname(self, spec: DaemonSpec, run: RunId) -> None:
        """Remove a pidfile that lowsuper wrote, unless it now contains another pid."""
        ward = self._wards.get(spec.name)
        if ward is None or not ward.written or ward.run != run:
            return
        pid, ward.written = ward.written, 0
        try:
            remove_pidfile(ward.path, pid)
        except KernelError as error:
            self._say(f"{spec.name}: {error}")

    def leave(self, spec: DaemonSpec) -> None:
        """Stop managing a daemon and unlock its pidfile. The caller releases the run."""
        ward = self._wards.pop(spec.name, None)
        if ward is None:
            return
        is_over = ward.life is None or ward.life.over
        if ward.record is not None and is_over:
            try:
                self._registry.store.remove(ward.path)
            except (LowsuperError, OSError) as error:
                self._say(f"{spec.name}: {error}")
        elif not is_over:
            self._registry.leave(ward)
        ward.let_go()

    def launching(self, spec: DaemonSpec, leaf: Leaf) -> None:
        """Record the cgroup in which a daemon is about to be launched.

        If this master is killed from here on, the next one can wait for the pidfile or stop the
        launch.
        """
        ward = self._wards[spec.name]
        ward.life, ward.survives = None, True
        self._registry.save(ward, Recorded(ward.path, records.boot_id(), leaf=leaf.path))

    def launched(self, spec: DaemonSpec, run: RunId, life: SmartLife, launch: Life) -> None:
        """Track a launched daemon, and record its shim or namespace init if it has one.

        If the master is killed before this, that keeper kills its domain, because it has not been
        allowed to survive.
        """
        ward = self._wards[spec.name]
        ward.run, ward.life = run, life
        if launch.rung == "cgroup":
            return
        ward.survives = launch.channel_fd < 0
        kind, keeper = "", None
        try:
            opened = procfs.open_process(launch.pid)
        except OSError as error:
            # Without a record, the keeper dies with the master.
            self._say(f"{spec.name}: {error}; the next master will restart the daemon")
            return
        if opened is not None:
            os.close(opened[0])
            kind, keeper = launch.rung, opened[1].id
        self._registry.save(
            ward, Recorded(ward.path, records.boot_id(), keeper_kind=kind, keeper=keeper)
        )

    # Process lookup.

    def _find_ended(self, run: RunId, pid: int, life: SmartLife) -> Found:
        """Return a placeholder result for a daemon whose exit is about to be reported."""
        return Found(run, pid, 0, 0, life.rung, self._loop.now(), "")

    def _look(self, ward: Ward) -> Found | Absent:
        reading = read_pidfile(ward.path)
        recorded = self._open_recorded(ward)
        life = ward.life
        if recorded is None and life is not None and life.pid and not life.has_ended:
            return self._find_ended(ward.run, life.pid, life)
        named: Opened | None = None
        try:
            named = self._open_named(ward, reading, recorded)
            claim = self._make_claim(ward, reading, named, recorded)
            decision = decide(ward.path, claim, named and named[1], recorded and recorded[1])
            chosen = named if decision.which == "named" else recorded
            if not decision.which or chosen is None:
                return self._absent(ward, decision)
            if not procfs.is_alive(chosen[0]):
                gone = f"the pidfile {ward.path} refers to pid {reading.pid}, which has just exited"
                return self._absent(ward, decision.replace(finding=gone, telling=True))
            watched = ward.life is not None and ward.life.is_watching(chosen[1].id)
            if watched and decision.finding:
                return Absent(ward.run, decision.finding, True, True)
            return self._take_over(ward, (os.dup(chosen[0]), chosen[1]), decision)
        finally:
            for pidfd in {opened[0] for opened in (named, recorded) if opened is not None}:
                os.close(pidfd)

    def _open_recorded(self, ward: Ward) -> Opened | None:
        """Open the watched or recorded main process, if it is still running."""
        life, record = ward.life, ward.record
        if life is not None and life.pid and not life.has_ended:
            opened = procfs.open_process(life.pid)
            if opened is None or is_same(opened[1].id, life.identity):
                return opened
        elif life is None and record is not None and record.main is not None:
            opened = procfs.open_process(record.main.pid)
            if opened is None or matches(record, opened[1], records.boot_id()):
                return opened
        else:
            return None
        os.close(opened[0])
        return None

    def _open_named(self, ward: Ward, reading: Reading, recorded: Opened | None) -> Opened | None:
        """Open the process in the pidfile. Return `recorded` itself if the pids are equal."""
        number = reading.pid
        is_inner = ward.spec.ns_pid and not ward.spec.daemonize
        if number and is_inner:
            keeper = self._territory.find_keeper(ward.record)
            number = procfs.translate(number, keeper) if keeper else 0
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

    def _make_claim(
        self, ward: Ward, reading: Reading, named: Opened | None, recorded: Opened | None
    ) -> Claim:
        """Collect the facts that are needed to verify the process in the pidfile."""
        if named is recorded and named is not None:
            return Claim(reading, os.getpid())
        if named is None:
            is_outer = reading.pid and not ward.spec.ns_pid
            negligent = procfs.find_negligent(reading.pid) if is_outer else ""
            return Claim(reading, os.getpid(), negligent=negligent)
        spec, life = ward.spec, ward.life
        if life is not None and life.launched_pid == named[1].id.pid:
            in_domain, other = True, ""
        else:
            in_domain, other = self._territory.place(spec.name, ward.record, named[1])
        if not in_domain and not other:
            other = self._find_other(spec, named[1])
        if not in_domain and isinstance(ward.program, bool):
            directory = os.path.abspath(spec.chdir or ".")
            ward.program = program.look_up_program(spec.command, self._search, directory)
        identity = self._identities.get(spec.name)
        # A pidfile owned by the daemon's user may select any process in the kill domain, but not
        # another user's process outside it.
        users = () if identity is None or not in_domain else (identity.uid,)
        return Claim(
            reading,
            os.getpid(),
            in_domain,
            other,
            program=None if isinstance(ward.program, bool) else ward.program,
            text=spec.command.text,
            owners=(os.geteuid(), *users),
            helpers=(self._helper,),
            has_init=spec.ns_pid and spec.ns_init,
        )

    def _find_other(self, spec: DaemonSpec, process: Process) -> str:
        """Return a description of the other daemon that a process belongs to, or "".

        This is the fallback when the cgroup path is inconclusive. Keepers are recognized by the
        daemon's record, or as children of this master.
        """
        pid = process.id.pid
        for other in self._smart:
            if other.name == spec.name:
                continue
            ward = self._wards.get(other.name)
            if ward is not None and ward.lock is not None:
                record = ward.record
            else:  # not checked yet, or managed by another master
                record = self._registry.store.load(os.path.abspath(other.pidfile or ""))[0]
            keeper = self._territory.find_keeper(record)
            if keeper and (keeper == pid or procfs.is_below(pid, keeper)):
                return other.name
            if record is not None and matches(record, process, records.boot_id()):
                return other.name
        above = procfs.parent_of(pid)
        while above > 1 and above not in self._children:
            above = procfs.parent_of(above)
        opened = procfs.open_process(above) if above > 1 else None
        if opened is None:
            return ""
        os.close(opened[0])
        is_kept = opened[1].exe_id == self._helper and procfs.is_below(pid, above)
        return "another daemon of this master" if is_kept else ""

    # Handling the lookup result.

    def _absent(self, ward: Ward, decision: Decision) -> Found | Absent:
        """Handle a lookup that accepted no process, adopting any left from an earlier start."""
        has_ended = False
        if ward.life is None:
            leaves = self._drop_foreign(
                ward, self._territory.open_leaves(ward.spec.name, ward.record)
            )
            # A recorded main process would have been accepted if it were still running.
            has_ended = ward.record is not None and ward.record.main is not None
            first = find_first(leaves) if ward.spec.daemonize and not has_ended else 0
            keeper, leaves = self._open_keeper(ward, leaves)
            if leaves or keeper >= 0:
                self._begin(ward, leaves, keeper)
            opened = procfs.open_process(first) if first else None
            if opened is not None:
                # The pidfile was removed, or the master was killed before writing it.
                why = f"it is the first process of its kill domain, though {decision.finding}"
                return self._take_over(ward, opened, decision.replace(why=why))
            has_ended = has_ended or ward.spec.daemonize  # only lowsuper writes this pidfile
        left = ward.life is not None and not ward.life.over
        return Absent(ward.run, decision.finding, left, decision.telling, left and has_ended)

    def _take_over(self, ward: Ward, opened: Opened, decision: Decision) -> Found:
        """Adopt a verified process and its kill domain, taking ownership of the pidfd."""
        found = opened[1]
        if ward.life is None:
            leaves = self._drop_foreign(
                ward, self._territory.leaves_of(ward.spec.name, ward.record, found)
            )
            keeper, leaves = self._open_keeper(ward, leaves)
            self._begin(ward, leaves, keeper)
        assert ward.life is not None
        if ward.spec.daemonize:
            ward.written = found.id.pid
            if decision.finding:
                self._rewrite(ward)
        why = decision.why
        if decision.finding and decision.finding not in why:
            why = f"{why}, though {decision.finding}"
        return self._accept(ward, ward.life, opened, why)

    def _rewrite(self, ward: Ward) -> None:
        """Rewrite the missing or incorrect pidfile of a running daemon."""
        try:
            write_pidfile(ward.path, ward.written)
        except KernelError as error:
            self._say(f"{ward.spec.name}: cannot write pidfile {ward.path}: {error}")
            self._post(ward.spec.name, PidfileTouched())  # makes the state machine retry

    def _accept(self, ward: Ward, life: SmartLife, opened: Opened, why: str) -> Found:
        """Watch the process and record it."""
        pidfd, found = opened
        life.follow(found.id, pidfd)
        if life.launched_pid != found.id.pid:
            self._children[found.id.pid] = life.on_named_exit
        before = ward.record or Recorded(ward.path, "")
        record = before.replace(boot_id=records.boot_id(), main=found.id, exe=found.exe)
        if record != ward.record or not (ward.is_saved and ward.survives):
            self._registry.save(ward, record)
        born = procfs.born_at(found.id.start)
        return Found(ward.run, found.id.pid, found.uid, found.gid, life.rung, born, why)

    def _drop_foreign(self, ward: Ward, leaves: list[Leaf]) -> list[Leaf]:
        """Release the cgroups that are recorded for another pidfile and return the rest.

        An earlier master may have used this daemon's name for a different daemon.
        """
        own = "" if ward.record is None else ward.record.leaf
        if all(leaf.path == own for leaf in leaves):
            return leaves
        kept = []
        for leaf in leaves:
            if self._registry.owner_of(leaf.path) in ("", ward.path):
                kept.append(leaf)
            else:
                leaf.release()
        return kept

    def _open_keeper(self, ward: Ward, leaves: list[Leaf]) -> tuple[int, list[Leaf]]:
        """Return a daemon's kill domain as either (keeper pidfd, []) or (-1, leaf cgroups).

        A daemon in a pid namespace may have a cgroup for its limits, but its domain is the
        namespace.
        """
        is_inner = ward.record is not None and ward.record.keeper_kind == "pidns"
        keeper = self._territory.open_keeper(ward.record) if is_inner or not leaves else -1
        if keeper < 0:
            return -1, leaves
        for leaf in leaves:
            leaf.close()
        return keeper, []

    def _begin(self, ward: Ward, leaves: list[Leaf], keeper: int) -> None:
        """Create the run of an adopted daemon, which then owns `leaves` and the `keeper` pidfd."""
        life = ward.life = self._begin_life(ward.spec, ward.run)
        ward.survives = True
        before = ward.record or Recorded(ward.path, "")
        if leaves:
            life.adopt(LeafDomain(self._loop, leaves, life.on_domain))
            ward.record = before.replace(leaf=leaves[0].path, keeper_kind="", keeper=None)
        elif keeper >= 0:
            life.adopt(KeeperDomain(self._loop, before.keeper_kind, keeper, life.on_domain))
        else:
            ward.record = before.replace(leaf="", keeper_kind="", keeper=None)
        ward.is_saved = ward.is_saved and ward.record == before
