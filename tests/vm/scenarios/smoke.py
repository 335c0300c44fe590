"""Check that a guest can communicate with the test and run a master."""

import os
import sys
from pathlib import Path

import inside

inside.report(arguments=sys.argv[1:])
inside.report(
    given=Path("/etc/given").read_text(),
    watchdog=Path("/sys/class/watchdog/watchdog0/identity").read_text().strip(),
    mode=os.stat("/srv/run").st_mode & 0o111,
)
inside.report(heard=inside.receive())
master = inside.Master("attach-daemon = sleep 3600\n")
master.wait_started("sleep")
inside.report(
    code=master.stop(),
    controllers=Path("/sys/fs/cgroup/cgroup.controllers").read_text().split(),
    interfaces=os.listdir("/sys/class/net"),
)
