"""A FUSE server that stands in for a file server, and can hang or be slow; see fuse(4).

It exports existing files only. By default the kernel caches nothing, so every use reaches it.
"""

from __future__ import annotations

import ctypes
import errno
import os
import select
import struct
import threading
import time
from contextlib import suppress
from pathlib import Path

from tests.support.masters import need
from tests.support.polling import wait_until

LOOKUP, GETATTR, READLINK, OPEN, READ, WRITE, STATFS = 1, 3, 5, 14, 15, 16, 17
INIT, OPENDIR, READDIR = 26, 27, 28
WITHOUT_REPLY = (2, 36, 42)  # FORGET, INTERRUPT and BATCH_FORGET
DIRECT_IO = 1
MNT_DETACH = 2
HEADER = struct.Struct("IIQQIII4x")


class FileServer:
    """Serves the directory `export` at `mount_point`, from a thread."""

    def __init__(self, export: Path, mount_point: Path):
        need(os.access("/dev/fuse", os.R_OK | os.W_OK), "/dev/fuse")
        self.export = export
        self.mount_point = mount_point
        self.is_hung = False
        self.hangs_after: int | None = None  # an opcode
        self.delays: dict[int, float] = {}  # by opcode
        self.errors: dict[int, int] = {}  # by opcode
        self.cache_seconds = 0  # for names and attributes
        self.requests: list[tuple[int, int]] = []  # the opcode and the caller's pid
        self._paths = [export, export]  # by node ID, which begins at 1
        self._is_closed = False
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._fd = os.open("/dev/fuse", os.O_RDWR | os.O_NONBLOCK)
        options = f"fd={self._fd},rootmode=40000,user_id=0,group_id=0,allow_other".encode()
        if self._libc.mount(b"share", bytes(mount_point), b"fuse", 0, options):
            os.close(self._fd)
            need(False, f"a FUSE mount: {os.strerror(ctypes.get_errno())}")
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def detach(self) -> None:
        """Do what `umount -l` does."""
        self._libc.umount2(bytes(self.mount_point), MNT_DETACH)

    def close(self) -> None:
        self._is_closed = True
        self._thread.join()
        # setns(2) fails until the thread has left the kernel too.
        wait_until(lambda: not os.path.exists(f"/proc/self/task/{self._thread.native_id}"))
        os.close(self._fd)
        self.detach()

    def _serve(self) -> None:
        while not self._is_closed:
            # A request stays unread during an outage, so that its caller can be killed.
            ready = select.select([] if self.is_hung else [self._fd], [], [], 0.02)[0]
            if ready and not self.is_hung:
                with suppress(OSError):  # the caller or the mount is gone
                    self._handle(os.read(self._fd, 1 << 17))

    def _handle(self, request: bytes) -> None:
        _, opcode, unique, node, _, _, pid = HEADER.unpack_from(request)
        if opcode in WITHOUT_REPLY:
            return
        self.requests.append((opcode, pid))
        time.sleep(self.delays.get(opcode, 0))
        try:
            code, body = 0, self._reply(opcode, self._paths[node], request[HEADER.size :])
        except OSError as error:
            code, body = -error.errno, b""
        if opcode == self.hangs_after:
            self.is_hung, self.hangs_after = True, None
        os.write(self._fd, struct.pack("IiQ", 16 + len(body), code, unique) + body)

    def _reply(self, opcode: int, path: Path, data: bytes) -> bytes:
        if opcode in self.errors:
            raise OSError(self.errors[opcode], "injected")
        if opcode == LOOKUP:
            path /= os.fsdecode(data.rstrip(b"\0"))
            if path not in self._paths:
                self._paths.append(path)
            entry = self._paths.index(path), self.cache_seconds, self.cache_seconds
            return struct.pack("Q8xQQ8x", *entry) + _attributes(path)
        if opcode in (READ, READDIR):
            offset, size = struct.unpack_from("8xQI", data)
            return (path.read_bytes()[offset:] if opcode == READ else _entries(path, offset))[:size]
        if opcode == WRITE:
            with path.open("ab") as file:
                return struct.pack("I4x", file.write(data[40:]))
        replies = {
            INIT: lambda: struct.pack("II12xI40x", 7, 31, 4096),
            GETATTR: lambda: struct.pack("Q8x", self.cache_seconds) + _attributes(path),
            READLINK: lambda: bytes(path.readlink()),
            OPEN: lambda: struct.pack("8xI4x", DIRECT_IO),
            OPENDIR: lambda: bytes(16),
            STATFS: lambda: bytes(80),
        }
        if opcode not in replies:
            raise OSError(errno.ENOSYS, "unsupported")
        return replies[opcode]()


def _attributes(path: Path) -> bytes:
    status = path.lstat()
    times = (0, status.st_mtime_ns, status.st_ctime_ns)
    return struct.pack(
        "QQ8x3Q7I12x",
        *(status.st_ino, status.st_size),
        *(each // 10**9 for each in times),
        *(each % 10**9 for each in times),
        *(status.st_mode, status.st_nlink, status.st_uid, status.st_gid),
    )


def _entries(directory: Path, offset: int) -> bytes:
    names = sorted(os.listdir(bytes(directory)))[offset:]
    return b"".join(
        struct.pack("QQI4x", 1, position, len(name)) + name + bytes(-len(name) % 8)
        for position, name in enumerate(names, offset + 1)
    )
