"""Governs smart daemons by their pidfiles: is it running, which process is it, whose is it?

For each pidfile that it governs a master holds a lock and the record of the daemon, which the next
master will find (`pidfile.records`). `look` reads the pidfile and the record, finds out what the
kernel says of the processes that they name, lets `pidfile.judge.decide` judge, and watches the
process that is believed. Pidfds come first and are asked last: what was judged is what is watched.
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
    """Governs the smart daemons of one master."""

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
        """Govern nothing yet.

        Args:
            loop: to watch with.
            domains: of the master.
            watcher: of the master's files.
            children: whom to call when a process that may be our child has ended; shared.
            begin_life: makes an empty life of a daemon and puts it among the master's lives.
            post: takes events for a daemon.
            say: tells the operator a line.
            helper: device and inode of the helper program.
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
        self._words: Words | None = None  # of operators, once there is one

    # Configuration.

    def use(
        self, spec: MasterSpec, identities: Mapping[str, Identity], search: tuple[str, ...]
    ) -> None:
        """Take a configuration.

        Args:
            spec: of the master.
            identities: of its daemons.
            search: the directories of PATH.
        """
        self._identities, self._search, self._registry.instance = identities, search, spec.name
        self._smart = tuple(daemon for daemon in spec.daemons if daemon.pidfile is not None)

    def open(self, spec: MasterSpec) -> None:
        """Open the directory of records.

        Raises:
            KernelError: it cannot be had, or is not to be trusted.
        """
        self._registry.open(spec)

    def prepare_for(self, spec: MasterSpec, identity: Identity) -> None:
        """Make the directory of records for the user that we are about to become.

        Raises:
            KernelError: it cannot be had.
        """
        directory = spec.state_dir or statedir.default_directory(identity.uid)
        statedir.prepare_for(directory, identity.uid, identity.gid)

    def close(self) -> None:
        """Let go of everything; the daemons run on."""
        for ward in self._wards.values():
            ward.let_go()
        self._wards.clear()
        if self._words is not None:
            self._words.close()
        self._registry.close()

    # Re-exec: see `master.restore`.

    def hand_over(self) -> SavedSmart:
        """Return the locks and records, for `resume` in the next program."""
        pidfiles = {name: ward.hand_over() for name, ward in self._wards.items()}
        return {"store": self._registry.hand_over(), "pidfiles": pidfiles}

    def prepare_exec(self) -> None:
        """Let keepers outlive their channels, even if a full disk prevented their records."""
        for ward in self._wards.values():
            if ward.life is not None and not ward.life.over:
                self._registry.leave(ward)

    def resume(self, specs: Mapping[str, DaemonSpec], saved: SavedSmart) -> None:
        """Take over the locks and records; `look` follows for each daemon that runs."""
        if saved["store"] is not None:
            self._registry.resume(*saved["store"])
        for name, pidfile in saved["pidfiles"].items():
            self._wards[name] = Ward.resume(specs[name], pidfile)

    def recall(self, spec: DaemonSpec, path: str, pid: int, alive_at: Ns) -> None:
        """Remember a daemon's process after a re-exec from a release that saves no records.

        Args:
            spec: the daemon.
            path: of its pidfile.
            pid: of its main process.
            alive_at: when that process was running; a younger one has only reused the pid.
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

    # The word of an operator, against a pidfile that is not believed.

    def vouch(self, spec: DaemonSpec, pid: int, uid: int) -> Iterator[None]:
        """Take somebody's word for which process a daemon is: see `vouch.Words.vouch`."""
        if self._words is None:
            from lowsuper.pidfile.vouch import Words

            self._words = Words(
                self._registry, self._territory, self._children, self._helper, self._find_other
            )
        return self._words.vouch(spec, pid, uid)

    def withdraw(self, name: str) -> None:
        """Forget what was said of a daemon."""
        if self._words is not None:
            self._words.withdraw(name)

    def _take_word(self, ward: Ward) -> Found | None:
        """Return the process that was vouched for, which is watched now; None: there is none."""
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
            what = f"names {reading.pid}" if reading.pid else reading.reason
            finding = f"the pidfile {ward.path} {what}"
        return self._take_over(ward, (os.dup(pidfd), found), Decision("named", why, finding))

    # What the machine asks for.

    @property
    def count(self) -> int:
        """How many daemons it governs."""
        return len(self._wards)

    def holds(self, name: str) -> bool:
        """Return whether it governs a daemon."""
        ward = self._wards.get(name)
        return ward is not None and ward.lock is not None

    def look(self, spec: DaemonSpec, run: RunId) -> Found | Absent | Unseen | HeldBy:
        """See whether a daemon runs, and watch it if it does."""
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
            return Unseen(run, f"the pidfile {ward.path} could not be looked at: {error}")

    def name(self, spec: DaemonSpec, run: RunId) -> Found | NotNamed:
        """Write the pidfile of the program that runs."""
        ward = self._wards[spec.name]
        life = ward.life
        assert life is not None, "named only while it runs"
        assert ward.run == run, "looked for before it was launched"
        pid = life.launched_pid or life.pid
        opened = procfs.open_process(pid) if pid else None
        if opened is None:
            return self._find_ended(run, life.known_pid, life)
        try:
            write_pidfile(ward.path, pid)
        except KernelError as error:
            os.close(opened[0])
            return NotNamed(run, f"the pidfile {ward.path} cannot be written: {error}")
        ward.written = pid
        return self._accept(ward, life, opened, "lowsuper wrote its pidfile")

    def unname(self, spec: DaemonSpec, run: RunId) -> None:
        """Remove the pidfile that `name` has written, if it is still that one."""
        ward = self._wards.get(spec.name)
        if ward is None or not ward.written or ward.run != run:
            return
        pid, ward.written = ward.written, 0
        try:
            remove_pidfile(ward.path, pid)
        except KernelError as error:
            self._say(f"{spec.name}: {error}")

    def leave(self, spec: DaemonSpec) -> None:
        """Let go of a daemon's pidfile; its life is the master's to release."""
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
        """Record where a launch is about to be.

        A master that is killed from here on, before or after the launch, leaves a next one what it
        needs to wait for the pidfile, or to end the launch.
        """
        ward = self._wards[spec.name]
        ward.life, ward.survives = None, True
        self._registry.save(ward, Recorded(ward.path, records.boot_id(), leaf=leaf.path))

    def launched(self, spec: DaemonSpec, run: RunId, life: SmartLife, launch: Life) -> None:
        """Take over a launch; one that is kept by a process of ours is recorded now.

        A master that is killed before leaves a keeper that ends with its domain, as it was not
        told to survive.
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
            # There is a pidfile, and a keeper that ends with us.
            self._say(f"{spec.name}: {error}; a next lowsuper will start it anew")
            return
        if opened is not None:
            os.close(opened[0])
            kind, keeper = launch.rung, opened[1].id
        self._registry.save(
            ward, Recorded(ward.path, records.boot_id(), keeper_kind=kind, keeper=keeper)
        )

    # Looking.

    def _find_ended(self, run: RunId, pid: int, life: SmartLife) -> Found:
        """Return what is said of a daemon that has ended, which will be told in a moment."""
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
                gone = f"the pidfile {ward.path} names {reading.pid}, which has just ended"
                return self._absent(ward, decision.replace(finding=gone, telling=True))
            watched = ward.life is not None and ward.life.is_watching(chosen[1].id)
            if watched and decision.finding:
                return Absent(ward.run, decision.finding, True, True)
            return self._take_over(ward, (os.dup(chosen[0]), chosen[1]), decision)
        finally:
            for pidfd in {opened[0] for opened in (named, recorded) if opened is not None}:
                os.close(pidfd)

    def _open_recorded(self, ward: Ward) -> Opened | None:
        """Return the process that is the daemon by our own knowledge, if it lives."""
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
        """Return the process that the pidfile names; it may be the very `recorded`."""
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
            # Race: the number was given to another one between its translation and the pidfd.
            os.close(opened[0])
            return None
        return opened

    def _make_claim(
        self, ward: Ward, reading: Reading, named: Opened | None, recorded: Opened | None
    ) -> Claim:
        """Gather what the judgement needs, and nothing that it does not need."""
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
        # Who may write the file of a daemon says which of its own processes is watched, but not
        # which of another user's.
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
        """Return which other daemon of this master a process is, in words; "": none is known.

        The path of its cgroup has not told. A process of ours that keeps a domain is told by the
        daemon's record, or is our child.
        """
        pid = process.id.pid
        for other in self._smart:
            if other.name == spec.name:
                continue
            ward = self._wards.get(other.name)
            if ward is not None and ward.lock is not None:
                record = ward.record
            else:  # it is looked at later, or another master governs it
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

    # What comes of it.

    def _absent(self, ward: Ward, decision: Decision) -> Found | Absent:
        """No process is believed; one of an earlier start may be there all the same."""
        has_ended = False
        if ward.life is None:
            leaves = self._drop_foreign(
                ward, self._territory.open_leaves(ward.spec.name, ward.record)
            )
            # It has ended, if its record names it: else it would have been believed.
            has_ended = ward.record is not None and ward.record.main is not None
            first = find_first(leaves) if ward.spec.daemonize and not has_ended else 0
            keeper, leaves = self._open_keeper(ward, leaves)
            if leaves or keeper >= 0:
                self._begin(ward, leaves, keeper)
            opened = procfs.open_process(first) if first else None
            if opened is not None:
                # The master was killed before it came to write the pidfile, or the file is gone.
                why = f"it is the first process of its kill domain, though {decision.finding}"
                return self._take_over(ward, opened, decision.replace(why=why))
            has_ended = has_ended or ward.spec.daemonize  # and nobody but we would name another
        left = ward.life is not None and not ward.life.over
        return Absent(ward.run, decision.finding, left, decision.telling, left and has_ended)

    def _take_over(self, ward: Ward, opened: Opened, decision: Decision) -> Found:
        """Watch a process that is believed; the pidfd is passed on."""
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
        """Write the pidfile of a daemon that runs and is not named by it."""
        try:
            write_pidfile(ward.path, ward.written)
        except KernelError as error:
            self._say(f"{ward.spec.name}: the pidfile {ward.path} cannot be written: {error}")
            self._post(ward.spec.name, PidfileTouched())  # whose answer tries it again and again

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
        """Return the leaves that are not recorded for another pidfile; the others are released.

        An earlier master may have known that daemon by the name that this one has now.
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
        """Return a pidfd of the keeper, or the leaves: a daemon is in one of the two domains.

        One in a pid namespace may have a leaf for its limits; its domain is the namespace.
        """
        is_inner = ward.record is not None and ward.record.keeper_kind == "pidns"
        keeper = self._territory.open_keeper(ward.record) if is_inner or not leaves else -1
        if keeper < 0:
            return -1, leaves
        for leaf in leaves:
            leaf.close()
        return keeper, []

    def _begin(self, ward: Ward, leaves: list[Leaf], keeper: int) -> None:
        """Begin a life of what was found, in these leaves, or with this keeper, or in no domain.

        Leaves and pidfd become the life's.
        """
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
