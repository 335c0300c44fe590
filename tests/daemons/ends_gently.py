#!/usr/bin/env -S python3 -I -S
"""Test daemon that shuts down gracefully unless it gets a second signal: NAME [FIFO]

Once ready, it opens FIFO to unblock a waiting reader.
"""

import os
import signal
import sys

WORK = 0.7  # duration of the graceful shutdown in seconds

name = sys.argv[1]
asks = {signal.SIGTERM, signal.SIGQUIT}
signal.pthread_sigmask(signal.SIG_BLOCK, asks)
os.write(2, f"{name} settled\n".encode())
if len(sys.argv) > 2:
    with open(sys.argv[2], "w"):
        pass
signal.sigwait(asks)
again = signal.sigtimedwait(asks, WORK)
os.write(2, f"{name} {'finished' if again is None else 'lost its work'}\n".encode())
