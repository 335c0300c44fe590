"""A directory that the master can no longer read does not remove the daemons of `for-glob`."""

from __future__ import annotations

from tests.support.live.deployments import run
from tests.support.masters import is_alive, needs_root

CONFIG = """
[lowsuper]
edition = 2
uid = nobody
for-glob = {T}/apps/*/enabled
attach-daemon = tail -f %(_)
endfor =
"""


@needs_root
def test_directory_that_held_a_match_must_stay_readable(open_masters):
    def add_app(name):
        (apps / name).mkdir()
        (apps / name / "enabled").touch()

    apps = open_masters.directory / "apps"
    (apps / "lost+found").mkdir(mode=0o700, parents=True)
    add_app("blog")
    master = open_masters.start(CONFIG)
    add_app("shop")
    assert run(open_masters, "apply")[0] == 0
    pid = master.wait_started("tail-2")

    (apps / "shop").chmod(0o700)
    for verb in ("diff", "apply", "reload"):
        code, output = run(open_masters, verb)
        assert code
        assert f"cannot read {apps}/shop" in output
    assert is_alive(pid)
