"""An ordinary user's first run: slow downloads, concurrent pulls, and no login session."""

from __future__ import annotations

import pytest

from tests.support.hosts.rootless import CACHE, UserHost
from tests.support.masters import needs_root

pytestmark = [needs_root, pytest.mark.slow]

REFERENCE = "docker://app:1"
PULL = f"lowsuper image pull {REFERENCE}"
RUN = "lowsuper run -q app.ini -- true"
PYTEST = "python -m pytest -q -o lowsuper_file=app.ini"
TEST = """
import lowsuper.client.launcher
lowsuper.client.launcher.DEFAULT_TIMEOUT = 3.0
def test_a(services): pass
"""
LONGER_THAN_DEFAULT = 6  # seconds; the front process adds two to the limit


@pytest.fixture
def host(tmp_path):
    with UserHost(tmp_path) as found:
        found.set_up()
        found.start_registry()
        found.output("cp ~/app.tar ~/registry/app-1.tar")
        found.write("[daemon:app]", f"image = {REFERENCE}", "command = sleep 1000")
        (tmp_path / "test_a.py").write_text(TEST)
        found.output("install -m 644 ~/test_a.py .")
        yield found


def start_slow_pull(host, command=PULL):
    host.output(f"touch ~/registry/slow; ann {command} >~/first 2>&1 & first=$!")
    host.wait("test -s ~/registry/layers")


def start_waiting(host, command):
    host.output(f"ann {command} >~/second 2>&1 & second=$!")
    host.wait("grep 'waiting for another' ~/second")


def test_default_limit_waits_for_a_download_that_advances(host):
    start_slow_pull(host, PYTEST)
    host.output(f"sleep {LONGER_THAN_DEFAULT}; rm ~/registry/slow")
    assert "1 passed" in host.output("wait $first; cat ~/first")


def test_default_limit_ends_a_stalled_download(host):
    text = host.output(f"touch ~/registry/stall; ann {PYTEST}", 1)
    assert f"without progress in fetching {REFERENCE}" in text


@pytest.mark.parametrize(
    ("command", "status"),
    [(f"{PYTEST} -o lowsuper_timeout=3", 1), ("lowsuper run --timeout 1 app.ini -- true", 125)],
)
def test_limit_of_the_user_is_a_total(host, command, status):
    text = host.output(f"touch ~/registry/slow; ann {command}", status)
    line = next(each for each in text.splitlines() if "timed out" in each)
    assert REFERENCE in line
    assert "lowsuper image pull" in line


def test_limit_of_the_user_includes_the_wait_for_another_pull(host):
    start_slow_pull(host)
    script = 'import lowsuper\nwith lowsuper.launch("app.ini", timeout=2): pass'
    assert "LaunchError" in host.output(f"ann python -c '{script}'", 1)
    host.output("kill -0 $first && rm ~/registry/slow && wait $first")


def test_timeout_after_a_long_download_names_it(host):
    host.output("echo 'ready = exec:false' >>app.ini")
    start_slow_pull(host, f"{PYTEST} -o lowsuper_timeout=6")
    text = host.output("sleep 2; rm ~/registry/slow; wait $first; cat ~/first")
    assert REFERENCE in text
    assert "lowsuper image pull" in text


def test_concurrent_runs_download_once(host):
    start_slow_pull(host, RUN)
    start_waiting(host, RUN)
    host.output("rm ~/registry/slow; wait $first && wait $second")
    assert host.count_downloads() == 1
    assert "lowsuper: fetching" not in host.output("cat ~/second")
    assert host.output(f"ls {CACHE}/scratch") == ""


def test_pull_that_has_waited_asks_the_registry_again(host):
    start_slow_pull(host)
    host.build("2")
    host.output("mv ~/registry/app-{1,old}.tar; cp ~/app.tar ~/registry/app-1.tar")
    start_waiting(host, PULL)
    host.output("rm ~/registry/slow; wait $first && wait $second")
    old, new = host.output("grep -h ^sha256: ~/first ~/second").split()
    assert old != new


def test_pull_that_has_waited_fetches_nothing_if_the_image_is_current(host):
    start_slow_pull(host)
    start_waiting(host, PULL)
    host.output("rm ~/registry/slow; wait $first && wait $second")
    first, second = host.output("grep -h ^sha256: ~/first ~/second").split()
    assert first == second
    assert "lowsuper: fetching" not in host.output("cat ~/second")


def test_waiting_pull_fails_as_soon_as_the_registry_does(host):
    start_slow_pull(host)
    host.output(f"mv ~/registry/app-{{1,old}}.tar; ann {PULL}", 1)
    assert host.count_downloads() == 1
    host.output("kill -0 $first && rm ~/registry/slow && wait $first")


def test_suspended_pull_delays_no_other(host):
    start_slow_pull(host)
    host.output(f"kill -STOP $(cat {CACHE}/scratch/pull-*/holder); rm ~/registry/slow")
    assert "waiting" not in host.output(f"ann {RUN}")


def test_pull_needs_no_access_to_the_default_login_file(host):
    host.output("mkdir -m 700 /run/containers /run/root")
    host.output(f"ann env -u XDG_RUNTIME_DIR {PULL}")
    host.output(f"ann env XDG_RUNTIME_DIR=/run/root {PULL}")


def test_name_of_a_podman_image_gets_advice(host):
    text = host.output("ann lowsuper image pull docker://localhost/db", 1)
    assert "containers-storage:localhost/db" in text
