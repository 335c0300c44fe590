"""A program that stands on the host for a command in the guest: `command.py SOCKET ARGUMENT...`.

SOCKET leads to `agent.run_command`, so no login shell and no session of sshd is involved. The
command is killed if this program is. Only the standard library is available.
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import suppress

EXIT_FAILED = 125


def main(path: str, *arguments: str) -> int:
    """Send the arguments and all input, copy the output, and return the command's exit status."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as agent:
        agent.connect(path)
        for data in (b"\0".join(map(os.fsencode, arguments)), sys.stdin.buffer.read()):
            agent.sendall(b"%d\n" % len(data) + data)
        with agent.makefile("rb") as responses:
            while (line := responses.readline()).endswith(b"\n"):
                kind, number = line.split()
                if kind == b"exit":
                    return int(number)
                stream = sys.stdout if kind == b"out" else sys.stderr
                stream.buffer.write(responses.read(int(number)))
                stream.flush()
    sys.stderr.write("lowsuper: lost the connection to the machine\n")
    return EXIT_FAILED


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
