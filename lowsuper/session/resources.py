"""Private resources that keep concurrent runs of the same configuration apart.

Each run gets a loopback address and a directory, available as `%(run-address)` and `%(run-dir)`. An
address is reserved by binding an abstract socket named after it. Like the address, the socket
belongs to the network namespace, and the kernel releases it when its last holder exits.
"""

from __future__ import annotations

import os

from lowsuper.config.daemon.ports import DEFAULT
from lowsuper.core.base.errors import KernelError
from lowsuper.linux.primitives import _socket

ADDRESS_PLACEHOLDER, DIRECTORY_PLACEHOLDER = "run-address", "run-dir"
MAX_ATTEMPTS = 100


class RunResources:
    """The loopback address and temporary directory of one run. Call `remove` when done."""

    def __init__(self) -> None:
        """Reserve an address and create a world-writable temporary directory."""
        self._reservation, self.address = _reserve_address()
        self.directory = ""
        # deferred, since most runs do not use the directory
        self.problem: KernelError | None = None
        base = os.environ.get("TMPDIR", "")
        # The directory name below is unpredictable, so /tmp is safe.
        base = base.rstrip("/") if base.startswith("/") and os.path.isdir(base) else "/tmp"  # noqa: S108
        path = f"{base}/lowsuper-{os.urandom(6).hex()}"
        try:
            os.mkdir(path, 0o700)
            make_world_writable(path)
        except OSError as error:
            advice = "set TMPDIR to a writable directory"
            self.problem = KernelError("mkdir", error.errno or 0, path, advice)
        else:
            self.directory = path

    @property
    def arguments(self) -> list[str]:
        """The options that define the placeholders. The configuration may override them."""
        pairs = ((ADDRESS_PLACEHOLDER, self.address), (DIRECTORY_PLACEHOLDER, self.directory))
        return [f"--set-placeholder={DEFAULT}{name}={value}" for name, value in pairs if value]

    def remove(self) -> str:
        """Release the address and remove the directory; return an error message or ""."""
        self._reservation.close()
        if not self.directory:
            return ""
        try:
            os.rmdir(self.directory)
        except FileNotFoundError:
            return ""
        except OSError:
            import shutil  # slow to import, and rarely needed

            try:
                shutil.rmtree(self.directory)
            except FileNotFoundError:
                return ""
            except OSError as error:
                return f"{error.filename}: {error.strerror}"
        return ""


def make_world_writable(directory: str) -> None:
    """Make a directory world-writable and sticky, like /tmp."""
    os.chmod(directory, 0o1777)  # noqa: S103  # daemons may run as different users


def _reserve_address() -> tuple[_socket.socket, str]:
    """Reserve a loopback address; return the reserving socket and the address, or ""."""
    reservation = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_CLOEXEC)
    for _ in range(MAX_ATTEMPTS):
        second, third, fourth = os.urandom(3)
        # Avoid the commonly used 127.0.0.0/16, and network and broadcast addresses.
        address = f"127.{max(1, second % 255)}.{third}.{min(254, max(1, fourth))}"
        try:
            reservation.bind(f"\0lowsuper/{address}".encode())
        except OSError:
            continue
        return reservation, address
    return reservation, ""
