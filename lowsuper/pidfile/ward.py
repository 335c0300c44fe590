"""The pidfile locks and records that a master holds for its smart daemons."""

from __future__ import annotations

import os
from errno import ESRCH

from lowsuper.core.errors import KernelError, LowsuperError
from lowsuper.core.events import Freed, HeldBy
from lowsuper.linux import statedir
from lowsuper.linux.inotify import IN_CLOSE_WRITE
from lowsuper.linux.loop import READ
from lowsuper.linux.pidfd import open_pidfd
from lowsuper.pidfile import records

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.events import DaemonEvent
    from lowsuper.core.handover import SavedPidfile
    from lowsuper.core.identity import Program
    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.units import RunId
    from lowsuper.linux.inotify import Watcher
    from lowsuper.linux.loop import Loop
    from lowsuper.pidfile.judge import Recorded
    from lowsuper.pidfile.life import SmartLife
    from lowsuper.pidfile.records import Lock, Store


class Ward:
    """The lock, record and current run of one managed smart daemon."""

    __slots__ = (
        "holder",
        "is_saved",
        "life",
        "lock",
        "path",
        "program",
        "record",
        "run",
        "spec",
        "survives",
        "trouble",
        "written",
    )

    def __init__(self, spec: DaemonSpec, path: str = "") -> None:
        """Create an entry. `path` is the absolute pidfile path, resolved from `spec` by default."""
        self.spec, self.path = spec, path or os.path.abspath(spec.pidfile or "")
        self.run: RunId = 0
        self.life: SmartLife | None = None
        self.lock: Lock | None = None
        self.holder: Holder | None = None  # set while another master holds the lock
        self.record: Recorded | None = None
        self.is_saved = False  # `record` matches the file on disk
        self.trouble = ""  # the last logged state directory error
        self.program: Program | bool | None = False  # False: not looked up yet
        self.written = 0  # the pid that this or an earlier master wrote to the pidfile
        self.survives = False  # the keeper, if any, will outlive the master

    def hand_over(self) -> SavedPidfile:
        """Return the state for `resume` after a re-exec."""
        return {
            "path": self.path,
            "lock": None if self.lock is None else self.lock.hand_over(),
            "record": None if self.record is None else records.render(self.record),
            "is_saved": self.is_saved,
        }

    @classmethod
    def resume(cls, spec: DaemonSpec, saved: SavedPidfile) -> Ward:
        """Restore an entry after a re-exec, without reading any file."""
        ward = cls(spec, saved["path"])
        ward.is_saved = saved["is_saved"]
        if saved["lock"] is not None:
            ward.lock = records.Lock(*saved["lock"])
        if saved["record"] is not None:
            ward.record = records.parse(saved["record"])
        return ward

    def let_go(self) -> None:
        """Release the lock, or stop waiting for it."""
        if self.holder is not None:
            self.holder.close()
            self.holder = None
        if self.lock is not None:
            self.lock.release()
            self.lock = None


class Holder:
    """Waits for the master that holds a pidfile lock to exit or close the lock file."""

    __slots__ = ("_loop", "_number", "_pidfd", "_watcher")

    def __init__(
        self, loop: Loop, watcher: Watcher, path: str, pid: int, on_change: Callable[[], None]
    ) -> None:
        """Watch the master `pid` (0: unknown) and the lock file at `path`."""
        self._loop, self._watcher, self._pidfd = loop, watcher, _open_if_there(pid)
        self._number = watcher.add(path, on_change, IN_CLOSE_WRITE)
        if self._pidfd >= 0:
            loop.watch(self._pidfd, READ, on_change)

    def close(self) -> None:
        """Stop waiting for the lock."""
        self._watcher.remove(self._number)
        if self._pidfd >= 0:
            self._loop.unwatch(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = -1


class Registry:
    """The locks and records of one master, in its state directory."""

    instance = ""  # the instance name, shown to other masters

    def __init__(
        self,
        loop: Loop,
        watcher: Watcher,
        post: Callable[[str, DaemonEvent], None],
        say: Callable[[str], None],
    ) -> None:
        """Create an empty registry. Call `open` before using it."""
        self._loop, self._watcher, self._post, self._say = loop, watcher, post, say
        self._opened: Store | None = None
        self._asked = ""  # the configured directory path
        self._owners: dict[str, str] | None = None  # pidfiles by cgroup, loaded on first use

    @property
    def store(self) -> Store:
        """The open record store."""
        assert self._opened is not None, "the state directory must be open"
        return self._opened

    def open(self, spec: MasterSpec) -> None:
        """Open the state directory.

        Raises:
            KernelError: The directory is unavailable or untrusted.
        """
        directory = spec.state_dir or statedir.default_directory(os.geteuid())
        if self._opened is not None and directory == self._asked:
            return
        store = records.open_store(directory)
        self.close()
        self._opened, self._asked = store, directory

    def close(self) -> None:
        """Close the state directory without releasing any locks."""
        if self._opened is not None:
            self._opened.close()
            self._opened = None

    def hand_over(self) -> tuple[str, str, int] | None:
        """Return the arguments of `resume`; None if the directory is not open."""
        return None if self._opened is None else (self._asked, *self._opened.hand_over())

    def resume(self, configured: str, directory: str, fd: int) -> None:
        """Take ownership of the state directory descriptor inherited across a re-exec."""
        self._opened, self._asked = records.Store(directory, fd), configured

    def owner_of(self, leaf: str) -> str:
        """Return the pidfile whose record refers to a cgroup, or ""."""
        if self._owners is None:
            boot = records.boot_id()
            known = (each for each in self.store.load_all() if each.boot_id == boot)
            self._owners = {each.leaf: each.pidfile for each in known if each.leaf}
        return self._owners.get(leaf, "")

    def take_lock(self, ward: Ward) -> HeldBy | None:
        """Lock a pidfile and load its record; return an event if another master holds the lock."""
        text = f"lowsuper with pid {os.getpid()} ({self.instance})"
        held: records.HeldError | None = None
        # Race: the holder may unlock between a failed attempt and the start of the watch.
        for _ in range(2):
            try:
                ward.lock = self.store.lock(ward.path, text)
                break
            except records.HeldError as error:
                held = error
                self._watch_holder(ward, error.pid)
            except KernelError as error:
                if error.errno not in records.FULL:
                    raise
                # The lock file cannot be created. Every pidfile check tries again.
                self._tell_once(ward, f"{error}; continuing without a lock against other masters")
                break
        if ward.lock is None and held is not None:
            return HeldBy(ward.run, held.holder)
        self._forget_holder(ward)
        if ward.record is None:
            ward.record, problem = self.store.load(ward.path)
            ward.is_saved = ward.record is not None
            if problem:
                self._say(f"{ward.spec.name}: {problem}")
        return None

    def _watch_holder(self, ward: Ward, pid: int) -> None:
        self._forget_holder(ward)
        path, on_change = self.store.lock_path(ward.path), self._make_freer(ward)
        ward.holder = Holder(self._loop, self._watcher, path, pid, on_change)

    def _forget_holder(self, ward: Ward) -> None:
        if ward.holder is not None:
            ward.holder.close()
            ward.holder = None

    def _make_freer(self, ward: Ward) -> Callable[[], None]:
        name, run = ward.spec.name, ward.run

        def on_change() -> None:
            if ward.run == run:
                self._post(name, Freed(run))

        return on_change

    def save(self, ward: Ward, record: Recorded) -> None:
        """Save a daemon's record, then allow its keeper process to outlive the master.

        If the write fails, the daemon is still supervised.
        """
        ward.record, ward.is_saved = record, False
        if self._owners is not None and record.leaf:
            self._owners[record.leaf] = ward.path
        try:
            self.store.save(record)
        except (LowsuperError, OSError) as error:
            self._tell_once(ward, f"{error}; the next master will have to rely on the pidfile")
            return
        ward.is_saved, ward.trouble = True, ""
        if not ward.survives and ward.life is not None:
            ward.survives = ward.life.let_survive()

    def leave(self, ward: Ward) -> None:
        """Ensure that a daemon outlives the master, and retry saving its record if necessary."""
        if ward.record is not None and not ward.is_saved:
            self.save(ward, ward.record)
        if not ward.survives and ward.life is not None:
            # On a deliberate release the pidfile must suffice. Only a crash requires a record.
            ward.survives = ward.life.let_survive()

    def _tell_once(self, ward: Ward, trouble: str) -> None:
        """Log a state directory error, unless it repeats the previous one."""
        if trouble != ward.trouble:
            ward.trouble = trouble
            self._say(f"{ward.spec.name}: {trouble}")


def _open_if_there(pid: int) -> int:
    """Return a pidfd, or -1 if the process is unknown or has exited."""
    if pid <= 0:
        return -1
    try:
        return open_pidfd(pid)
    except KernelError as error:
        if error.errno != ESRCH:
            raise
        return -1
