"""Legion nodes with independent boot-time clocks and adjustable wall clocks.

CLOCK_BOOTTIME and CLOCK_MONOTONIC come from a time namespace. CLOCK_REALTIME is not namespaced, so
`dayclock.c` is loaded through /etc/ld.so.preload in a private mount namespace.
"""

from __future__ import annotations

import mmap
import struct
import subprocess
from pathlib import Path

from tests.support.legion.virtual_network import NodeNamespace
from tests.support.masters import find_program
from tests.support.spawn.spawning import WERROR

SOURCE = Path(__file__).parents[2] / "daemons/dayclock.c"
AHEAD = "/etc/dayclock.ahead"
LIBRARY = "/etc/dayclock.so"
MOUNT = 'mount -t overlay etc -o lowerdir=$0:/etc /etc; exec "$@"'


class ClockedNamespace(NodeNamespace):
    """A network namespace whose processes have independent clocks."""

    def __init__(self, number: int, directory: Path, since_boot: int):
        """Create the namespaces and build the preload library.

        Args:
            number: Node number.
            directory: An existing empty directory for the node's files.
            since_boot: Seconds to add to the host's uptime.
        """
        self._directory = directory
        library = str(directory / Path(LIBRARY).name)
        flags = ("-shared", "-fPIC", "-Wall", *WERROR, f'-DAHEAD="{AHEAD}"', "-o", library)
        subprocess.run([find_program("cc"), *flags, str(SOURCE)], check=True)
        (directory / "ld.so.preload").write_text(f"{LIBRARY}\n")
        ahead = directory / Path(AHEAD).name
        ahead.write_bytes(bytes(8))
        with ahead.open("r+b") as file:
            self._ahead = mmap.mmap(file.fileno(), 8)
        self.spaces = ("--net", "--time", f"--boottime={since_boot}", f"--monotonic={since_boot}")
        super().__init__(number)

    @property
    def prefix(self) -> tuple[str, ...]:
        time = f"--time=/proc/{self.pid}/ns/time_for_children"
        mounts = ("unshare", "--mount", "--propagation=private")
        return (*super().prefix, time, *mounts, "sh", "-ec", MOUNT, str(self._directory))

    def set_day(self, ahead: int) -> None:
        """Set the offset of the node's wall clock from the host's, in seconds."""
        self._ahead[:] = struct.pack("=q", ahead)
