"""Detect when files are touched, created, replaced or removed; see inotify(7).

A touch file has changed if its inode, size or mtime differs after an event. This includes
retargeting a symbolic link (`current -> release-42`). For a pidfile the contents matter: links are
not followed, and both a new empty file and a write without a close count as changes. If a directory
does not exist yet, its nearest existing ancestor is watched. Renaming a higher ancestor is not
detected.

A file is polled every few seconds if no inotify watch is available, or if it is on a shared file
system, where inotify reports only local changes.

Other users may be able to flood a watched directory. Events for unrelated files are filtered by
name. After too many wake-ups, the descriptor is read only periodically; a large backlog is
discarded and every file is checked instead.
"""

from __future__ import annotations

import os
import time
from errno import EMFILE, ENFILE, ENOMEM, ENOSPC
from struct import Struct

from lowsuper.core.errors import KernelError
from lowsuper.core.units import SECOND
from lowsuper.linux import native, proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from lowsuper.core.handover import SavedWatch
    from lowsuper.core.units import Ns
    from lowsuper.linux.loop import Loop

    Look = tuple[int, ...] | None  # stat fields that reveal a change; None if the file is missing
    File = tuple[str, Callable[[], None]]

IN_MODIFY, IN_ATTRIB, IN_CLOSE_WRITE = 0x2, 0x4, 0x8
IN_MOVED_FROM, IN_MOVED_TO, IN_CREATE, IN_DELETE = 0x40, 0x80, 0x100, 0x200
IN_DELETE_SELF, IN_MOVE_SELF, IN_ONLYDIR = 0x400, 0x800, 0x1000000
IN_UNMOUNT, IN_Q_OVERFLOW, IN_IGNORED = 0x2000, 0x4000, 0x8000
IN_DONT_FOLLOW, IN_MASK_ADD = 0x2000000, 0x20000000

IN_DIRECTORY = (
    IN_ATTRIB | IN_CLOSE_WRITE | IN_MOVED_FROM | IN_MOVED_TO | IN_CREATE | IN_DELETE
    | IN_DELETE_SELF | IN_MOVE_SELF | IN_ONLYDIR
)  # fmt: skip
IN_FILE = IN_ATTRIB | IN_CLOSE_WRITE | IN_DELETE_SELF | IN_MOVE_SELF
IN_GONE = IN_DELETE_SELF | IN_MOVE_SELF | IN_UNMOUNT | IN_IGNORED

TOUCH, PIDFILE, PLAIN = 1, 2, 3
"""Watch types: a touch file, a pidfile, or a file with a caller-supplied event mask."""

READ_BYTES = 64 * 1024
LONGEST_EVENT = 16 + 256
MAX_READS = 100  # more than enough to drain a full queue (fs.inotify.max_queued_events)
MAX_WAKES = 40  # per second; more count as a flood
PAUSE: Ns = SECOND // 20  # between reads during a flood, and between callbacks for one file
BURST = 4  # undelayed callbacks; creating, writing and closing a pidfile are three events
TICK: Ns = SECOND // 50  # two ticks of the coarsest file timestamp clock
ARM_TRIES = 3
SCARCE = (EMFILE, ENFILE, ENOMEM, ENOSPC)
GLANCE: Ns = 3 * SECOND  # for files that inotify cannot watch reliably
SHARED = {
    *("9p", "afs", "ceph", "cifs", "fakeowner", "fuse", "lustre", "nfs", "nfs4"),
    *("prl_fs", "smb3", "smbfs", "vboxsf", "virtiofs", "vmhgfs"),
}
"""File system types that other hosts can modify without an inotify event."""
_EVENT = Struct("iIII")  # struct inotify_event: watch, mask, cookie, length of the name


def look_at(path: str) -> Look:
    """Return the stat fields that reveal changes to a touch file, or None on error."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns


def look_at_pidfile(path: str) -> Look:
    """Return the lstat fields that reveal changes to a pidfile, or None on error."""
    try:
        status = os.lstat(path)
    except OSError:
        return None
    # Include the ctime, because the file's owner can forge the mtime.
    return (
        status.st_dev,
        status.st_ino,
        status.st_mode,
        status.st_size,
        status.st_mtime_ns,
        status.st_ctime_ns,
    )


def list_shared() -> set[int]:
    """Return the device numbers of all mounted network and shared file systems."""
    found: set[int] = set()
    try:
        mounts = proc.mounts()
    except OSError:
        return found  # a jail may have no /proc
    for mount in mounts:
        if mount.fstype.partition(".")[0] in SHARED:
            major, _, minor = mount.device.partition(":")
            found.add(os.makedev(int(major), int(minor)))
    return found


class Row:
    """A watched file with its callback and last known state."""

    __slots__ = (
        "burst", "callback", "called", "is_due", "is_recent", "kind", "look", "mask", "number",
        "path", "watches",
    )  # fmt: skip

    def __init__(
        self, number: int, path: str, callback: Callable[[], None], kind: int, mask: int
    ) -> None:
        """Create an entry whose file counts as missing until `refresh` is called."""
        self.number, self.path, self.callback, self.kind = number, path, callback, kind
        self.mask = mask | IN_GONE  # the kernel watch may be shared and have a wider mask
        self.look: Look = None
        self.is_recent = False  # a second change in the same tick would be invisible
        self.called: Ns = 0
        self.burst = 0  # callbacks still allowed without a delay
        self.is_due = False  # a delayed callback is pending
        self.watches: dict[int, bytes | None] = {}  # name filter per watch; None matches all

    def look_again(self) -> bool:
        """Refresh the stored signature and return whether the file may have changed."""
        if self.kind == TOUCH:
            look = look_at(self.path)
            changed = look != self.look
        else:
            look = look_at_pidfile(self.path)
            changed = self.is_recent or look != self.look
            self.is_recent = look is not None and abs(time.time_ns() - look[-1]) < TICK
        self.look = look
        return changed

    def is_being_made(self) -> bool:
        """Return whether a new touch file is still empty and presumably about to be written."""
        if self.kind != TOUCH or os.path.islink(self.path):
            return False
        look = look_at(self.path)
        return look is not None and look[2] == 0


class Watcher:
    """Watches files by path, using a single inotify instance."""

    def __init__(self, loop: Loop) -> None:
        """Create an empty watcher. The inotify instance exists only while files are watched."""
        self._loop = loop
        self._fd = -1
        self._rows: dict[int, Row] = {}
        self._last = 0
        self._users: dict[int, dict[bytes | None, set[int]]] = {}  # entry IDs by watch and name
        self._key = f"watch\0{id(self)}"  # timer key; NUL avoids clashes with daemon names
        self._second: Ns = 0  # start of the current one-second window
        self._wakes = 0  # wake-ups in that window
        self._is_paused = self._is_blind = False  # flood handling
        self._lacking: dict[int, str] = {}  # sysctl to raise, by ID of an unwatched entry
        self._remote: set[int] = set()  # IDs of entries on shared file systems
        self._devices: dict[int, bool] = {}  # whether each device is shared

    def replace(self, files: Sequence[File], pidfiles: Sequence[File] = ()) -> list[str]:
        """Replace the watched touch files and pidfiles; return warnings about failed watches.

        Both arguments list (path, callback) pairs. Watches created by `add` are unaffected. No
        change is lost for a file that was already watched; for a new file, only changes after this
        call are reported.

        After a short burst, a pidfile's callback runs at most every 50 ms. It always runs after the
        last change and may also run spuriously.
        """
        before: dict[tuple[int, str], tuple[Look, bool]] = {}
        for row in list(self._rows.values()):
            if row.kind != PLAIN:
                before[row.kind, row.path] = row.look, row.is_due
                self.remove(row.number)
        self._devices.clear()
        problems: list[str] = []
        missed: list[Callable[[], None]] = []
        for kind, mask, rows in (
            (TOUCH, IN_DIRECTORY | IN_FILE, files),
            (PIDFILE, IN_DIRECTORY | IN_FILE | IN_MODIFY, pidfiles),
        ):
            for path, callback in rows:
                row = self._insert(os.path.abspath(path), callback, kind, mask)
                problems.append(self._arm(row))
                row.look_again()
                look, is_due = before.get((kind, row.path), (row.look, False))
                if is_due or look != row.look:
                    missed.append(callback)  # the event was lost with the old watch
        if self._lacking:
            number, limit = next(iter(self._lacking.items()))
            more = f" and {len(self._lacking) - 1} more" if len(self._lacking) > 1 else ""
            what = f"{self._rows[number].path}{more}: inotify limit reached (raise {limit})"
            problems.append(f"{what}; polling every {GLANCE // SECOND} s instead")
        for callback in missed:
            callback()
        return [problem for problem in problems if problem]

    def hand_over(self) -> list[SavedWatch]:
        """Return the signatures of the touch files and pidfiles, to be saved for a re-exec."""
        return [
            (row.kind, row.path, row.look, row.is_due)
            for row in self._rows.values()
            if row.kind != PLAIN
        ]

    def resume(self, known: Iterable[SavedWatch]) -> None:
        """Run the callbacks of files that changed during a re-exec. Call `replace` first."""
        before = {(kind, path): (look and tuple(look), due) for kind, path, look, due in known}
        for row in tuple(self._rows.values()):
            look, is_due = before.get((row.kind, row.path), (row.look, False))
            if row.look is None and not os.path.isdir(os.path.dirname(row.path)):
                look = None  # an ancestor may have been renamed long ago, which is not a touch
            if is_due or look != row.look:
                row.callback()

    def add(self, path: str, callback: Callable[[], None], mask: int) -> int:
        """Watch a file for `mask` events and for removal; return an ID for `remove`.

        Earlier changes are not reported. The callback is rate-limited to one call per 50 ms and
        always runs after the last event, including the file's removal.

        To wait for a lock, watch the lock file for IN_CLOSE_WRITE and then try the lock again. A
        killed holder's close event comes just before its lock is released (__fput() in Linux), so
        each callback is repeated after 50 ms. Lock attempts must not open the file for writing,
        because closing it would wake all waiters.

        Raises:
            KernelError: The file does not exist or cannot be watched.
        """
        self._open()
        row = self._insert(path, callback, PLAIN, mask)
        mask |= IN_DELETE_SELF | IN_MOVE_SELF | IN_DONT_FOLLOW | IN_MASK_ADD
        try:
            watch = native.inotify_add(self._fd, path, mask)
        except OSError:
            self.remove(row.number)
            raise
        self._use(row, {watch: None})
        return row.number

    def expect(self, path: str, callback: Callable[[], None]) -> int:
        """Watch a path like a pidfile; return an ID for `remove`.

        Neither the file nor its directory has to exist. A call to `replace` discards this watch.
        """
        mask = IN_DIRECTORY | IN_FILE | IN_MODIFY
        row = self._insert(os.path.abspath(path), callback, PIDFILE, mask)
        problem = self._arm(row)
        if problem:
            self.remove(row.number)
            raise KernelError("inotify_add_watch", 0, path, problem)
        row.look_again()
        return row.number

    def remove(self, number: int) -> None:
        """Remove a watch created by `add` or `expect`. Unknown IDs are ignored."""
        row = self._rows.pop(number, None)
        if row is None:
            return
        self._loop.cancel_timer(f"{self._key}\0{number}")
        self._lacking.pop(number, None)
        self._remote.discard(number)
        self._use(row, {})
        if not self._rows:
            self.close()

    def close(self) -> None:
        """Remove all watches and close the inotify instance."""
        for number in self._rows:
            self._loop.cancel_timer(f"{self._key}\0{number}")
        self._loop.cancel_timer(self._key)
        self._loop.cancel_timer(f"{self._key}\0glance")
        self._lacking.clear()
        self._remote.clear()
        if self._fd >= 0:
            self._loop.unwatch(self._fd)
            os.close(self._fd)
        self._fd = -1
        self._rows, self._users = {}, {}
        self._is_paused = self._is_blind = False
        self._wakes = 0

    def _open(self) -> None:
        if self._fd < 0:
            self._fd = native.inotify_create()
            self._loop.watch(self._fd, 1, self._on_wake)

    def _insert(self, path: str, callback: Callable[[], None], kind: int, mask: int) -> Row:
        self._last += 1
        row = self._rows[self._last] = Row(self._last, path, callback, kind, mask)
        return row

    # Kernel watches.

    def _arm(self, row: Row) -> str:
        """Watch a file and its directory, or the nearest directory that exists."""
        watches: dict[int, bytes | None] = {}
        try:
            self._open()
            problem = self._arm_directory(row, watches)
            self._arm_file(row, watches)
        except OSError as error:
            if error.errno not in SCARCE:
                raise
            self._glance_later()
            limit = "instances" if error.errno == EMFILE else "watches"
            self._lacking[row.number] = f"fs.inotify.max_user_{limit}"
            problem = ""
        else:
            self._lacking.pop(row.number, None)
        self._use(row, watches)
        if self._is_remote(row.path):
            self._glance_later()
            self._remote.add(row.number)
        return problem

    def _is_remote(self, path: str) -> bool:
        """Return whether a path, or its nearest existing ancestor, is on a shared file system."""
        while True:
            try:
                device = os.stat(path).st_dev
                break
            except OSError:
                if path in ("/", ""):
                    return False
                path = os.path.dirname(path)
        if os.major(device):
            return False  # a local block device
        if device not in self._devices:
            self._devices[device] = device in list_shared()
        return self._devices[device]

    def _glance_later(self) -> None:
        if self._lacking or self._remote:
            return  # the timer is already set
        at = self._loop.now() + GLANCE
        self._loop.set_timer(f"{self._key}\0glance", at, self._glance)

    def _glance(self) -> None:
        """Poll the files that inotify cannot cover, and retry any missing watches."""
        numbers = {*self._lacking, *self._remote}
        self._lacking.clear()
        self._remote.clear()
        for number in sorted(numbers):
            row = self._rows.get(number)  # an earlier callback may have removed it
            if row is not None:
                self._arm(row)
                self._look_again(row, is_known=True)

    def _arm_file(self, row: Row, watches: dict[int, bytes | None]) -> None:
        # Watch the file itself, because a symlink's target may be in another directory. The
        # directory watch covers a missing file. Masks are merged, since a touch file may also be
        # another daemon's pidfile.
        mask = IN_FILE if row.kind == TOUCH else IN_FILE | IN_MODIFY | IN_DONT_FOLLOW
        try:
            watches[native.inotify_add(self._fd, row.path, mask | IN_MASK_ADD)] = None
        except OSError as error:
            if error.errno in SCARCE:
                raise

    def _arm_directory(self, row: Row, watches: dict[int, bytes | None]) -> str:
        home = os.path.dirname(row.path)
        for _ in range(ARM_TRIES):
            directory, name = os.path.split(row.path)
            while True:
                try:
                    watch = native.inotify_add(self._fd, directory, IN_DIRECTORY | IN_MASK_ADD)
                    break
                except OSError as error:
                    if error.errno in SCARCE:
                        raise
                    if directory in ("/", ""):
                        return f"cannot watch {row.path}: {error}"
                    directory, name = os.path.split(directory)
            # A symlink's target may be created later in the same directory.
            is_link = row.kind == TOUCH and os.path.islink(row.path)
            watches[watch] = None if is_link else os.fsencode(name)
            # Retry if the subdirectory was created before its parent was watched.
            if directory == home or not os.path.isdir(os.path.join(directory, name)):
                break
        return ""

    def _use(self, row: Row, watches: dict[int, bytes | None]) -> None:
        """Replace an entry's kernel watches and remove those that are no longer used."""
        for watch, name in row.watches.items():
            users = self._users.get(watch)
            if users is not None and (watch not in watches or watches[watch] != name):
                numbers = users.get(name, set())
                numbers.discard(row.number)
                if not numbers:
                    users.pop(name, None)
                if not users and watch not in watches:
                    del self._users[watch]
                    native.inotify_remove(self._fd, watch)
        for watch, name in watches.items():
            self._users.setdefault(watch, {}).setdefault(name, set()).add(row.number)
        row.watches = watches

    # Events.

    def _on_wake(self) -> None:
        now = self._loop.now()
        if now - self._second > SECOND:
            self._second, self._wakes = now, 0
        self._wakes += 1
        self._take_events()
        if self._wakes > MAX_WAKES and self._fd >= 0:
            self._is_paused = True
            self._loop.unwatch(self._fd)
            self._loop.set_timer(self._key, now + PAUSE, self._on_pause_end)

    def _on_pause_end(self) -> None:
        """Process queued events, and stop throttling if there were none."""
        if self._take_events():
            if self._is_paused:  # false if a callback closed the watcher
                self._loop.set_timer(self._key, self._loop.now() + PAUSE, self._on_pause_end)
            return
        self._is_paused, self._wakes = False, 0
        self._loop.watch(self._fd, 1, self._on_wake)
        if self._is_blind:
            # The discarded events may have included the removal of a watch (IN_IGNORED).
            self._look_at_all()

    def _take_events(self) -> bool:
        """Read and dispatch pending events; return whether there were any."""
        events = self._read()
        if len(events) <= READ_BYTES - LONGEST_EVENT:
            self._look_through(events)
            return bool(events)
        # Checking every file is cheaper than parsing a backlog of thousands of events.
        for _ in range(MAX_READS):
            if len(self._read()) <= READ_BYTES - LONGEST_EVENT:
                break
        self._look_at_all()
        return True

    def _look_at_all(self) -> None:
        """Check every file for changes. During a flood, skip renewing unchanged watches."""
        # An unchanged file almost always still has valid watches.
        self._is_blind = self._is_paused
        for row in list(self._rows.values()):
            if row.number in self._rows:  # an earlier callback may have removed it
                self._look_again(row, is_known=self._is_blind)

    def _read(self) -> bytes:
        try:
            return os.read(self._fd, READ_BYTES)
        except BlockingIOError:
            return b""

    def _look_through(self, events: bytes) -> None:
        hit: set[int] = set()
        made: set[int] = set()
        offset = 0
        while offset < len(events):
            watch, mask, _, length = _EVENT.unpack_from(events, offset)
            name = events[offset + 16 : offset + 16 + length].rstrip(b"\0")
            offset += 16 + length
            users = self._users.get(watch)
            if users is not None:
                numbers = self._concerned(users, name, mask)
                (made if mask & IN_CREATE else hit).update(numbers)
                if mask & IN_IGNORED:
                    self._users.pop(watch, None)
            elif mask & IN_Q_OVERFLOW:
                hit.update(self._rows)
        for number in sorted(hit | made):
            row = self._rows.get(number)  # an earlier callback may have removed it
            if row is not None:
                self._look_again(row, being_made=number not in hit)

    def _concerned(
        self, users: dict[bytes | None, set[int]], name: bytes, mask: int
    ) -> Iterable[int]:
        """Return the IDs of the entries that match an event. A nameless event matches any name."""
        if name:
            numbers = users.get(name, set()) | users.get(None, set())
        else:
            numbers = set().union(*users.values())
        return [number for number in numbers if self._rows[number].mask & mask]

    def _look_again(self, row: Row, *, being_made: bool = False, is_known: bool = False) -> None:
        """Run a file's callback if the file has changed.

        `just_created` means that only IN_CREATE was seen. With `keep_watches`, the kernel watches
        of an existing file are renewed only if it changed.
        """
        if row.kind == PLAIN:
            self._call_soon(row, again=True)
            return
        if not is_known or row.look is None:
            self._arm(row)
        if being_made and row.is_being_made():
            return  # wait for IN_CLOSE_WRITE
        before = row.look
        # Report every pidfile event: a file that was created and removed since the last check looks
        # unchanged, but the master may have read it in between.
        if not row.look_again() and (is_known or row.kind != PIDFILE):
            return
        if is_known and row.look != before:
            self._arm(row)
            row.look_again()
        if row.kind == TOUCH:
            row.callback()
        else:
            self._call_soon(row)

    def _call_soon(self, row: Row, *, again: bool = False) -> None:
        """Run a callback now or when the rate limit allows; with `repeat`, also once later."""
        now = self._loop.now()
        if now >= row.called + PAUSE:
            row.burst = BURST
        is_free = row.burst > 0
        if is_free:
            row.burst -= 1
            row.called = now
            row.callback()
        if row.number in self._rows and (again or not is_free):
            # Only `repeat` postpones a callback that is already pending.
            at = now + PAUSE if again else row.called + PAUSE
            row.is_due = True
            self._loop.set_timer(f"{self._key}\0{row.number}", at, lambda: self._on_due(row))

    def _on_due(self, row: Row) -> None:
        row.called, row.is_due = self._loop.now(), False
        row.callback()
