"""A socket file in a mount returns when a stopping process of an image removes it."""

from __future__ import annotations

import pytest

from tests.support.hosts.image_host import LAYOUTS, Host
from tests.support.masters import needs_root

pytestmark = [needs_root, pytest.mark.slow]

SERVER = """
drain() {
    rm /out/web.sock && touch /out/removed
    until test -e /out/leave; do sleep 0.05; done
    exit
}
trap drain TERM
echo ready >&4
sleep 1000 & wait
"""


@pytest.mark.parametrize(("layout", "directory"), [("daemon", "/run/out"), ("jail", "/out")])
def test_file_returns_with_its_owner(tmp_path, layout, directory):
    with Host(tmp_path) as host:
        host.build_cached(Cmd=["sh", "-c", SERVER], User="app")
        keys = f"listen = {directory}/web.sock\nready = fd:4\noverlap = true\nmin_uptime = 50ms\n"
        host.start(f"{LAYOUTS[layout]}{keys}stop_timeout = 600")
        describe = "stat -c '%i %u %a %F' /run/out/web.sock"
        before = host.output(describe)
        host.output("lowsuper restart --no-block app")
        host.wait(f"test -e /run/out/removed && {describe}", before.strip())
        host.output("touch /run/out/leave")
        host.wait("stat -c %h /run/out/web.sock", "1")
        host.stop()
