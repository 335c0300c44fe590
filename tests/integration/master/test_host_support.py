"""A ready daemon is not stopped for a setting that the host does not support."""

import pytest

from lowsuper.client import ClientError, connect
from tests.support.control import socket_of
from tests.support.hosts.jails import make_root
from tests.support.masters import needs_root

pytestmark = needs_root

APP = "[daemon:app]\ncommand = /bin/sleep 1000\n"
LIMIT = "cgroup_pids_max = 9\n"
LACKING = (
    *("unshare", "--mount", "sh", "-c", 'umount -Rl /sys && exec "$@"', "sh"),
    *("setpriv", "--bounding-set", "-sys_time,-mknod"),
)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "is_jailed"), [("apply", False), ("reload", False), ("reload", True)]
)
@pytest.mark.parametrize("key", [LIMIT, "caps = sys_time\n", "rlimit_nofile = 4000000000\n"])
def test_unsupported_setting_stops_nothing(masters, command, is_jailed, key):
    jail = f"namespace = {make_root(masters.directory / 'root')}\n" if is_jailed else ""
    master = masters.begin(jail + APP, prefix=LACKING).wait_ready()
    masters.write(jail + APP + key)
    with connect(socket_of(masters)) as control:
        with pytest.raises(ClientError):
            getattr(control, command)()
        assert control.status()["app"].ready
    master.expect_no_event("DaemonStopping")
    assert master.stop() == 0


@pytest.mark.parametrize(
    "addition",
    [
        "rlimit_nofile = unlimited\n",
        "caps = mknod\nprivate_devices = true\n",  # which removes the capability
        f"[daemon:other]\ncommand = sleep 1000\nstart = manual\n{LIMIT}",
    ],
)
def test_unsupported_setting_that_causes_no_outage_is_accepted(masters, addition):
    master = masters.begin(APP, prefix=LACKING).wait_ready()
    masters.write(APP + addition)
    with connect(socket_of(masters)) as control:
        control.apply(wait=True)
        assert control.status()["app"].ready
    assert master.stop() == 0
