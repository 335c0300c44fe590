"""Test cgroup limits in a guest that has the controllers. See scenarios/limits.py."""

from __future__ import annotations

import re

import pytest

M = 1 << 20

FIRST = ("in_the_root", "in_a_cgroup", "jail", "jailed_hog", "systemd")
SECOND = ("refused", "smart", "option", "dropped")
"""What one guest goes through after the other: see scenarios/limits.py."""
by_first, by_second = map(pytest.mark.xdist_group, ("limits-first", "limits-second"))
"""Mark whose tests look at: a guest is run once, on one worker."""

HOG = """import os, sys
if sys.argv[1:]:  # a FIFO: grow when somebody writes to it
    if not os.path.exists(sys.argv[1]):
        os.mkfifo(sys.argv[1])
    open(sys.argv[1]).read()
kept = []
while True:
    kept.append(bytearray(b"x" * (1 << 20)))
"""
BOMB = """import os, signal
count = 0
try:
    while True:
        if os.fork() == 0:
            signal.pause()
        count += 1
except OSError as error:
    print(f"bomb stopped at {count}: {error.strerror}", flush=True)
signal.pause()
"""
FILES = {"/srv/hog.py": HOG, "/srv/bomb.py": BOMB}


@pytest.fixture(scope="module")
def results(run_guest):
    """The results from one guest that ran these parts of the scenario."""
    done = {}

    def run(*parts):
        if parts not in done:
            try:
                found = run_guest("limits.py", *parts, files=FILES, append="cgroup_no_v1=all")
            except AssertionError as error:  # retrying in another guest would not help
                found = error
            done[parts] = found
        if isinstance(done[parts], AssertionError):
            raise done[parts]
        return done[parts]

    return run


@by_first
def test_hog_and_fork_bomb_harm_only_themselves(results):
    found = results(*FIRST)
    assert found["calm"] is True
    assert found["files"] == ["50000 100000", "20", str(8 * M), "0", "max"]
    assert found["own"] == "/sys/fs/cgroup"  # the root cgroup may hold processes, so none is moved
    assert (found["code"], found["left"]) == (0, [])


@by_first
def test_master_moves_into_a_leaf_and_back(results):
    found = results(*FIRST)
    assert re.fullmatch(r"lowsuper-boxed-[0-9a-f]{8}/master", found["boxed"])
    assert sorted(found["guard"]) == ["lowsuper", "lowsuper-guard", "lowsuper-tee"]
    assert (found["box_code"], found["box_left"]) == (0, [[], "", ""])
    assert found["box_again"] == 0


@by_first
def test_daemon_of_a_pid_namespace_has_limits_too(results):
    found = results(*FIRST)
    assert found["inner"] == ["inner.1", "9"]


@by_first
def test_reload_applies_new_limits_to_the_next_instance(results):
    found = results(*FIRST)
    assert found["reloaded"] == [True, str(48 * M)]
    assert found["gone"] is True


@by_second
def test_unavailable_limit_is_reported_with_a_remedy(results):
    found = results(*SECOND)
    limit = rf"web: cgroup memory\.max = {24 * M} in \S+/dumb/web\.\d: "
    assert re.match(
        limit + r"Device or resource busy \(write \+memory to /sys/fs/cgroup/crowd/cgroup\."
        rf"subtree_control: /sys/fs/cgroup/crowd also contains {found['intruder']} \(\w+\); "
        r"start lowsuper in a dedicated cgroup.*\); retrying in ",
        found["crowd"],
    ), found["crowd"]
    assert found["crowd_own"] == "/sys/fs/cgroup/crowd"
    assert (found["crowd_code"], found["crowd_left"]) == (0, [[], "", ""])
    above = "/sys/fs/cgroup/above"
    assert re.match(
        limit + rf"No such file or directory \(write \+memory to {above}/below/cgroup\."
        rf"subtree_control: memory is not enabled in {above}/cgroup\.subtree_control; run "
        rf"echo \+memory > {above}/cgroup\.subtree_control\)",
        found["below"],
    ), found["below"]
    assert re.match(
        r"web: cgroup cpuset\.cpus = 77 in \S+/dumb/web\.1: (Num|Inv)", found["value"]
    ), found["value"]
    assert "cgroup io.max = 1:2:3 nonsense=1 in " in found["nonsense"]
    assert (found["below_code"], found["value_code"], found["nonsense_code"]) == (0, 0, 0)


@by_second
def test_smart_daemon_keeps_its_limits_under_the_next_master(results):
    found = results(*SECOND)
    assert found["smart_code"] == 0
    assert found["kept"] == [str(24 * M), "9"]
    assert found["found"] == ["db", "in, kill domain pidns"]
    assert found["still"] == found["kept"]
    assert found["same"] == [True, True]
    assert found["next"] == [str(48 * M)]


@by_second
def test_master_enters_the_cgroup_of_the_option(results):
    found = results(*SECOND)
    assert found["place"] == [str(200 * M), "64"]
    assert found["plain"] == "/sys/fs/cgroup/place"
    assert (found["plain_code"], found["place_left"]) == (0, False)


@by_second
def test_masters_with_limits_share_a_cgroup(results):
    found = results(*SECOND)
    assert found["names"] == [
        "lowsuper-first/master",
        "lowsuper-first/dumb/web.1",
        "lowsuper-second/master",
    ]
    assert found["changed"] == [str(201 * M)]
    assert found["refusal"].startswith("a reload cannot")
    assert (found["codes"], found["place_gone"]) == ([0, 0], True)


@by_second
def test_wrong_cgroup_is_a_start_error(results):
    found = results(*SECOND)
    where = "the path is not in a cgroup hierarchy (cgroup v2 is mounted on /sys/fs/cgroup)"
    assert found["wrong"] == f"cgroup /tmp/x: Operation not supported; {where}"
    assert re.search("No such file or directory; create the parent cgroup first", found["deep"])
    assert (found["wrong_code"], found["deep_code"]) == (125, 125)


@by_second
def test_unprivileged_master_sets_limits(results):
    assert results(*SECOND)["dropped_code"] == 0


@by_first
def test_cgroup_not_delegated_by_systemd_is_untouched(results):
    found = results(*FIRST)
    assert re.match(
        rf"web: cgroup memory\.max = {24 * M} in \S+/dumb/web\.1: Operation not permitted \(write "
        r"\+memory to /sys/fs/cgroup/unit\.service/cgroup\.subtree_control: .*set Delegate=yes in "
        r"the unit, or run systemd-run --scope -p Delegate=yes",
        found["unit"],
    ), found["unit"]
    assert found["unit_own"] == "/sys/fs/cgroup/unit.service"
    assert (found["delegated"], found["delegated_code"]) == ([str(24 * M)], 0)


@by_first
def test_master_in_a_subgroup_of_its_unit_stays_there(results):
    found = results(*FIRST)
    assert found["subgroup"] == ["main", "unit.service"]
    assert (found["subgroup_code"], found["subgroup_left"]) == (0, ["main"])


@by_first
def test_master_of_a_jail_enters_its_cgroup_outside(results):
    found = results(*FIRST)
    assert found["jail"] == ["jail", "jail", "/srv/jail"]
    assert found["pids"] == ["50"]
    assert (found["jail_code"], found["jail_left"], found["mounts"]) == (0, False, True)


@by_first
def test_why_reports_an_oom_kill_in_a_jail(results):
    found = results(*FIRST)
    assert "OOM" in found["jailed_why"]
    assert (found["jailed_code"], found["jailed_left"]) == (0, [[], "", ""])
