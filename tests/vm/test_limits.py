"""Test cgroup limits in a guest that has the controllers. See scenarios/limits.py."""

from __future__ import annotations

import re

M = 1 << 20


def test_hog_and_fork_bomb_harm_only_themselves(results):
    assert results["calm"] is True
    assert results["files"] == ["50000 100000", "20", str(8 * M), "0", "max"]
    # The root cgroup may hold processes, so none is moved.
    assert results["own"] == "/sys/fs/cgroup"
    assert (results["code"], results["left"]) == (0, [])


def test_master_moves_into_a_leaf_and_back(results):
    assert re.fullmatch(r"lowsuper-boxed-[0-9a-f]{8}/master", results["boxed"])
    assert sorted(results["guard"]) == ["lowsuper", "lowsuper-guard", "lowsuper-tee"]
    assert (results["box_code"], results["box_left"]) == (0, [[], "", ""])
    assert results["box_again"] == 0


def test_front_end_of_run_moves_with_the_master(results):
    assert (results["run"], results["run_left"]) == ([0, "7\n"], [[], "", ""])


def test_daemonized_master_sets_limits_at_the_first_start(results):
    assert results["daemonized"] == 0


def test_daemon_of_a_pid_namespace_has_limits_too(results):
    assert results["inner"] == ["inner.1", "9"]


def test_reload_applies_new_limits_to_the_next_instance(results):
    assert results["reloaded"] == [True, str(48 * M)]
    assert results["gone"] is True


def test_unavailable_limit_is_reported_with_a_remedy(results):
    limit = rf"web: cgroup memory\.max = {24 * M} in \S+/dumb/web\.\d: "
    assert re.match(
        limit + r"Device or resource busy \(write \+memory to /sys/fs/cgroup/crowd/cgroup\."
        rf"subtree_control: /sys/fs/cgroup/crowd also contains {results['intruder']} \(\w+\); "
        r"start lowsuper in a dedicated cgroup.*\); retrying in ",
        results["crowd"],
    ), results["crowd"]
    assert results["crowd_own"] == "/sys/fs/cgroup/crowd"
    assert (results["crowd_code"], results["crowd_left"]) == (0, [[], "", ""])
    above = "/sys/fs/cgroup/above"
    assert re.match(
        limit + rf"No such file or directory \(write \+memory to {above}/below/cgroup\."
        rf"subtree_control: memory is not enabled in {above}/cgroup\.subtree_control; run "
        rf"echo \+memory > {above}/cgroup\.subtree_control\)",
        results["below"],
    ), results["below"]
    assert re.match(
        r"web: cgroup cpuset\.cpus = 77 in \S+/dumb/web\.1: (Num|Inv)", results["value"]
    ), results["value"]
    assert "cgroup io.max = 1:2:3 nonsense=1 in " in results["nonsense"]
    assert (results["below_code"], results["value_code"], results["nonsense_code"]) == (0, 0, 0)


def test_smart_daemon_keeps_its_limits_under_the_next_master(results):
    assert results["smart_code"] == 0
    assert results["kept"] == [str(24 * M), "9"]
    assert results["found"] == ["db", "in, kill domain pidns"]
    assert results["still"] == results["kept"]
    assert results["same"] == [True, True]
    assert results["next"] == [str(48 * M)]


def test_master_enters_the_cgroup_of_the_option(results):
    assert results["place"] == [str(200 * M), "64"]
    assert results["plain"] == "/sys/fs/cgroup/place"
    assert (results["plain_code"], results["place_left"]) == (0, False)


def test_masters_with_limits_share_a_cgroup(results):
    assert results["names"] == [
        "lowsuper-first/master",
        "lowsuper-first/dumb/web.1",
        "lowsuper-second/master",
    ]
    assert results["changed"] == [str(201 * M)]
    assert results["refusal"].startswith("a reload cannot")
    assert (results["codes"], results["place_gone"]) == ([0, 0], True)


def test_wrong_cgroup_is_a_start_error(results):
    where = "the path is not in a cgroup hierarchy (cgroup v2 is mounted on /sys/fs/cgroup)"
    assert results["wrong"] == f"cgroup /tmp/x: Operation not supported; {where}"
    assert re.search("No such file or directory; create the parent cgroup first", results["deep"])
    assert (results["wrong_code"], results["deep_code"]) == (125, 125)


def test_unprivileged_master_sets_limits(results):
    assert results["dropped_code"] == 0


def test_cgroup_not_delegated_by_systemd_is_untouched(results):
    assert re.match(
        rf"web: cgroup memory\.max = {24 * M} in \S+/dumb/web\.1: Operation not permitted \(write "
        r"\+memory to /sys/fs/cgroup/unit\.service/cgroup\.subtree_control: .*set Delegate=yes in "
        r"the unit, or run systemd-run --scope -p Delegate=yes",
        results["unit"],
    ), results["unit"]
    assert results["unit_own"] == "/sys/fs/cgroup/unit.service"
    assert (results["delegated"], results["delegated_code"]) == ([str(24 * M)], 0)


def test_master_in_a_subgroup_of_its_unit_stays_there(results):
    assert results["subgroup"] == ["main", "unit.service"]
    assert (results["subgroup_code"], results["subgroup_left"]) == (0, ["main"])


def test_master_of_a_jail_enters_its_cgroup_outside(results):
    assert results["jail"] == ["jail", "jail", "/srv/jail"]
    assert results["pids"] == ["50"]
    assert (results["jail_code"], results["jail_left"], results["mounts"]) == (0, False, True)


def test_why_reports_an_oom_kill_in_a_jail(results):
    assert "OOM" in results["jailed_why"]
    assert (results["jailed_code"], results["jailed_left"]) == (0, [[], "", ""])


def test_why_reports_the_oom_kill_of_a_worker(results):
    assert results["worker_why"].startswith("web: problem")
    assert "\nweb: running" in results["worker_why"]
    assert "memory.max 24M" in results["worker_why"]


def test_smart_daemon_without_limits_leaves_the_cgroup_of_a_service_usable(results):
    assert (results["service_left"], results["service_db"]) == ([""], True)
