"""A master that loses the race with a smart daemon's launcher."""

from __future__ import annotations

# As in a busy master, the launcher's exit is queued behind the first check of the pidfile,
# and the file is gone by the time that the exit is handled.
BUSY_MASTER = """
import os, sys
from lowsuper.cli import main
from lowsuper.pidfile.manager import SmartDaemonManager

def check_late(manager, entry, check=SmartDaemonManager._check_pidfile):
    run = entry.daemon_run
    if run is None or run.pid:
        return check(manager, entry)
    if run.launched_pid:
        os.waitid(os.P_PID, run.launched_pid, os.WEXITED | os.WNOWAIT)
        run.launch.on_exit()
    found = check(manager, entry)
    os.unlink(entry.path)
    return found

SmartDaemonManager._check_pidfile = check_late
sys.exit(main())
"""
