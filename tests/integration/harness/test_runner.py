"""The test runner retries only timing-sensitive tests and rejects unlisted skips and hosts."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest
from schedule import CPUS, estimate_costs, plan_starts, wait_for_idle_cpu

from lowsuper.core.base.units import SECOND
from lowsuper.core.report import log_events
from lowsuper.core.report.messages import format_log_event
from tests.support.events import PREFIX
from tests.support.masters import ROOT, Master, needs_root
from tests.support.polling import DEADLINE

RUNNER = """
. "$root/vagrant/provision/common.sh"
. "$root/vagrant/provision/test.sh"
run_with_retry retried "$@"
"""
HEADER = """
import os, pytest

def fail_once(name):
    if not os.path.exists(name):
        os.mkdir(name)
        pytest.fail("first attempt")

@pytest.fixture
def leak():
    yield
    fail_once("leak")
"""
FLAKY = "@pytest.mark.timing\ndef test_flaky(): fail_once('flaky')\n"


@pytest.fixture
def run(tmp_path):
    def run_tests(source, *options, directory="integration", **variables):
        path = tmp_path / "tests" / directory / "test_a.py"
        path.parent.mkdir(parents=True)
        path.write_text(HEADER + source)
        settings = "[pytest]\nmarkers = timing\naddopts = -p xdist -p skips -p timing_retry\n"
        (tmp_path / "pytest.ini").write_text(settings)
        env = {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": f"{ROOT}/tests/plugins:{ROOT}",
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "LOWSUPER_TIER": "root",
            "root": str(ROOT),
            "venv": sys.prefix,
        }
        command = ["sh", "-euc", RUNNER, "sh", *options]
        return subprocess.run(command, cwd=tmp_path, env=env | variables, check=False).returncode

    return run_tests


def test_timing_test_is_retried_and_reported(run, capfd):
    assert run("@pytest.mark.xdist_group('a')\n" + FLAKY, "-n1", "--dist=loadgroup") == 0
    assert "test_a.py::test_flaky" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "def test_unmarked(): fail_once('unmarked')",
        "@pytest.mark.timing\ndef test_leaks(leak): pass",
        "@pytest.mark.timing\ndef test_broken(): assert False",
    ],
    ids=["unmarked", "teardown", "persistent"],
)
def test_retry_hides_no_other_failure(run, source):
    assert run(FLAKY + source) == 1


def test_unit_test_is_never_retried(run):
    assert run(FLAKY, directory="unit") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "status"),
    [
        ("def test_a(): pytest.skip('needs: IPv6')", 0),
        ("@pytest.mark.xfail\ndef test_a(): assert False", 0),
        ("def test_a(): pytest.skip('needs: strace')", 1),
        ("@pytest.mark.skipif(True, reason='needs: strace')\ndef test_a(): pass", 1),
        ("pytest.importorskip('not_installed')", 2),
    ],
    ids=["listed", "xfail", "call", "marker", "module"],
)
def test_only_listed_skips_are_allowed(run, source, status):
    assert run(source) == status


def test_skips_are_listed_unless_they_are_intended(run, tmp_path):
    source = "@pytest.mark.parametrize('why', ['needs: IPv6', 'on demand: x', 'needs: IPv6'])\n"
    assert run(source + "def test_a(why): pytest.skip(why)", "-n1", "--skip-list=list") == 0
    assert (tmp_path / "list").read_text() == "needs: IPv6\n" * 2


@pytest.mark.parametrize(("guard", "status"), [("test_a.py", 4), ("test_other.py", 0)])
def test_security_test_cannot_be_slow(run, tmp_path, guard, status):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/security.rst").write_text(f"``integration/{guard}``")
    source = "@pytest.mark.slow\ndef test_slow(): assert False\ndef test_quick(): pass"
    assert run(source, "-p", "guards", "-m", "not slow") == status


def test_cases_of_a_function_share_its_estimated_cost():
    costs = estimate_costs(["tests/a.py::one", "tests/a.py::two[1]", "tests/a.py::two[2]"])
    assert list(costs.values()) == [1, 0.5, 0.5]


def test_slow_tests_are_spread_over_the_run_and_do_not_come_last():
    quick = [f"tests/root/a.py::test_{number}" for number in range(10)]
    slow = [f"tests/vm/a.py::test_{number}" for number in range(3)]
    order = sorted(quick + slow, key=plan_starts(quick + slow).get)
    assert [test for test in order if test in slow] == slow
    assert all(order[order.index(test) + 1] in quick for test in slow)


@pytest.mark.parametrize(("queued", "is_idle"), [(0, True), (1, False)])
def test_spare_worker_waits_only_while_tasks_queue_for_a_cpu(tmp_path, queued, is_idle):
    (loadavg := tmp_path / "loadavg").write_text(f"9.00 9.00 9.00 {CPUS + queued}/500 1234\n")
    assert wait_for_idle_cpu(loadavg, 0.05) == is_idle


def test_directory_is_kept_only_after_a_failure(run, tmp_path):
    source = (
        "def test_passes(tmp_path): pass\n"
        "def test_fails(tmp_path): assert False\n"
        "def test_leaks(tmp_path, leak): pass\n"
    )
    assert run(source, "-p", "temporary", "--basetemp=base") == 1
    assert {path.name for path in tmp_path.glob("base/*0")} == {"test_fails0", "test_leaks0"}


def test_removal_of_a_directory_spares_a_leaked_mount(run, tmp_path, own_mounts):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/file").touch()
    source = "def test_a(tmp_path): assert os.system(f'mount --bind data {tmp_path}') == 0"
    assert run(source, "-p", "temporary", "--basetemp=base") == 0
    subprocess.run(["umount", tmp_path / "base/test_a0"], check=True)
    assert (tmp_path / "data/file").exists()


@needs_root
@pytest.mark.parametrize(
    ("restriction", "missing"),
    [
        ("setpriv --bounding-set=-sys_admin", "namespaces"),
        ("setpriv --bounding-set=-sys_ptrace", "CAP_SYS_PTRACE"),
        ("mount -t tmpfs -o ro none /sys/fs/cgroup &&", "cgroup v2"),
        ("mount -t tmpfs none /dev && mknod /dev/null c 1 3 &&", "/dev/fuse"),
        ("setpriv --reuid=65534", "user 65534"),
    ],
)
def test_restricted_host_is_refused_if_all_tests_are_required(open_directory, restriction, missing):
    scripts = open_directory / "checkout/vagrant"
    shutil.copytree(ROOT / "vagrant/provision", scripts / "provision", dirs_exist_ok=True)
    shutil.copy(ROOT / "vagrant/provision.sh", scripts)
    result = subprocess.run(
        ["unshare", "--mount", "sh", "-c", f"{restriction} sh provision.sh test"],
        cwd=scripts,
        # With this interpreter, a run that is not refused fails before it installs anything.
        env={"PATH": os.environ["PATH"], "LOWSUPER_REQUIRE_ALL": "1", "PYTHON": "/absent"},
        capture_output=True,
        text=True,
        timeout=DEADLINE,
        check=False,
    )
    assert result.returncode == 1
    assert missing in result.stderr
    assert "LOWSUPER_REQUIRE_ALL" in result.stderr.splitlines()[-1]


READY = format_log_event(log_events.StartupCompleted(1, 0, SECOND))
LINES = ("web: started, pid 1", "web: the disk is full", "web: started, pid 2")


class Replay(Master):
    program = ("printf", f"{PREFIX}%s\\n")


@pytest.mark.parametrize("position", [1, 2, 3])
def test_only_the_first_start_is_consumed_by_the_wait_for_ready(tmp_path, position):
    """The waits of the tests do not depend on where the line "ready" falls."""
    master = Replay(*LINES[:position], READY, *LINES[position:], cwd=tmp_path)
    try:
        master.wait_ready()
        assert master.wait_line("web: (.*)")[1] == "the disk is full"
        assert master.wait_started("web") == 2
        with pytest.raises(AssertionError):
            master.wait_ready()
    finally:
        master.close()
