"""Stopping a daemon leaves no process behind, in every type of kill domain."""

import os
import random
import resource
import select
import signal
import time

import pytest

from lowsuper.core.base.units import SECOND
from tests.support.effort import times
from tests.support.events import GUARD_REPLACED, NONZERO, Event, exited, killed
from tests.support.live.tracing import suspended
from tests.support.masters import (
    DOMAIN_TYPES,
    daemon_line,
    domain_type_options,
    has_cgroups,
    is_alive,
    kill_all,
    name_of,
    need,
    needs_root,
    send,
    wait_gone,
)
from tests.support.polling import wait_until

BEHAVIOURS = {
    "ignore_term.sh": 1,
    "double_fork.sh": 1,
    "setsid_children.sh": 3,
    "leak_fds.py": 1,
    "fork_storm.py": 1,
}
"""The program, and how often it says "settled" until all of it is there."""

each_domain_type = pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
each_behaviour = pytest.mark.parametrize("program", BEHAVIOURS)


def start(masters, domain_type, program, **keys):
    keys = {"name": "web", "stop_timeout": "300ms"} | keys
    line = daemon_line(domain_type, f"{{D}}/{program}", **keys)
    master = masters.begin(domain_type_options(domain_type) + line)
    for _ in range(BEHAVIOURS.get(program, 1)):
        master.wait_output("settled")
    return master


@each_domain_type
@each_behaviour
def test_restart_and_stop_leave_nothing(masters, domain_type, program):
    master = start(masters, domain_type, program)
    main = master.wait_started("web")
    first = master.family()
    assert main in first
    send(main, signal.SIGKILL)
    # The next instance starts only after all processes of the previous one have exited.
    second = master.wait_started("web")
    assert not [pid for pid in first if is_alive(pid)]
    for _ in range(BEHAVIOURS[program]):
        master.wait_output("settled")
    assert second in master.family()
    assert master.stop() == 0
    assert not master.family()
    assert not masters.cgroups()


@each_domain_type
@each_behaviour
def test_killed_master_leaves_nothing(masters, domain_type, program):
    master = start(masters, domain_type, program)
    master.kill()
    master.wait_family_gone()
    # Teardown checks the guard's exit and the cgroup directories.


@each_domain_type
@pytest.mark.parametrize("program", BEHAVIOURS)
def test_reload_leaves_no_process_of_the_old_instance(masters, domain_type, program):
    master = start(masters, domain_type, program)
    first = master.family()
    master.wait_ready()
    master.signal(signal.SIGHUP)
    master.wait_started("web")
    assert not [pid for pid in first if is_alive(pid)]
    master.wait_event("ReloadCompleted")
    assert master.stop() == 0
    assert not master.family()


@each_domain_type
def test_leftover_processes_are_stopped_before_a_restart(masters, domain_type):
    master = masters.begin(
        domain_type_options(domain_type)
        + daemon_line(domain_type, "{D}/leaves_children.sh", name="web", stop_timeout="5")
    )
    first = master.wait_started("web")
    master.wait_event("DaemonDied", name="web", pid=first, status=exited(3), has_processes=True)
    master.wait_event("DaemonStopped", name="web", pid=first, status=exited(3))
    second = master.wait_started("web")
    assert second != first
    assert not is_alive(first)
    assert master.stop() == 0
    assert not master.family()


@each_domain_type
def test_backgrounded_daemon_is_supervised_and_not_restarted(masters, domain_type):
    master = masters.begin(
        domain_type_options(domain_type)
        + daemon_line(domain_type, "{D}/daemonizes.sh", name="web", stop_timeout="5")
    )
    first = master.wait_started("web")
    master.wait_output("settled")
    master.wait_event("DaemonInBackground", name="web", pid=first)
    hidden = {pid for pid in master.family() if not name_of(pid).startswith("lowsuper-")}
    assert len(hidden) == 1
    kill_all(hidden)
    master.wait_event("DaemonDied", name="web", has_processes=False)
    assert master.wait_started("web") != first
    master.wait_output("settled")
    assert master.stop() == 0
    assert not master.family()


@each_domain_type
@pytest.mark.parametrize("status", [0, 4])
def test_killed_master_leaves_no_children_of_an_exited_daemon(masters, domain_type, status):
    """The main process has exited.

    The remaining processes ignore SIGTERM and are being watched or stopped.
    """
    command = f"{{D}}/leaves_stubborn.sh {{T}}/fifo {status}"
    master = masters.begin(
        domain_type_options(domain_type)
        + daemon_line(domain_type, command, name="web", stop_timeout="600")
    )
    master.wait_output("settled")
    master.wait_any(Event("DaemonDied", has_processes=True), Event("DaemonInBackground"))
    assert master.family()
    master.kill()
    master.wait_family_gone()


@each_domain_type
def test_stop_signal_is_delivered_once(masters, domain_type):
    master = start(masters, domain_type, "say_signals.py USR1", stop_timeout="2500ms")
    master.wait_started("web")
    assert master.stop() == 0
    assert sum(line == "got SIGTERM" for line in master.lines) == 1
    assert master.has_event("DaemonKilled", name="web", waited=NONZERO)


@each_domain_type
def test_daemon_exit_status_is_preserved(masters, domain_type):
    master = masters.begin(
        domain_type_options(domain_type)
        + daemon_line(domain_type, "{D}/exits.sh -s USR1", name="web")
    )
    master.wait_event("DaemonDied", name="web", status=killed(signal.SIGUSR1), retry_delay=SECOND)
    assert master.stop() == 0


@each_domain_type
def test_group_of_the_daemon_gets_the_stop_signal_too(masters, domain_type):
    """As in uWSGI: the signal goes to the daemon and its process group."""
    master = masters.begin(
        domain_type_options(domain_type)
        + daemon_line(domain_type, "{D}/group.sh", name="web", stop_timeout="20")
    )
    master.wait_output("settled")
    assert master.stop() == 0
    assert master.has_line("child got it"), master.text


@each_domain_type
def test_stop_of_many_stubborn_daemons_is_parallel(masters, domain_type):
    text = domain_type_options(domain_type) + "".join(
        daemon_line(domain_type, "{D}/ignore_term.sh", name=f"web{number}", stop_timeout="1")
        for number in range(8)
    )
    master = masters.start(text)
    for _ in range(8):
        master.wait_output("settled")
    master.signal(signal.SIGTERM)
    assert master.wait(6) == 0  # sequential stops would take more than 8 s
    for number in range(8):
        assert master.has_event("DaemonKilled", name=f"web{number}", waited=NONZERO)
        assert master.has_event("DaemonStopped", name=f"web{number}", status=killed(signal.SIGKILL))
    assert not master.family()


def test_kill_domain_type_follows_the_configuration(masters):
    need(has_cgroups() and os.geteuid() == 0, "root, and cgroup v2 that can be written")
    master = masters.start(
        "attach-daemon2 = cmd=sleep 1000,name=one\n"
        "attach-daemon2 = cmd=sleep 1000,name=two,ns_pid=true"
    )
    assert master.has_event("DaemonStarted", name="one", uid=0, gid=0, domain_type="cgroup")
    assert master.has_event("DaemonStarted", name="two", domain_type="pidns")
    one, two = master.pid_of("one"), master.pid_of("two")
    assert os.readlink(f"/proc/{two}/ns/pid") != os.readlink("/proc/self/ns/pid")
    (base,) = masters.cgroups()
    leaves = {leaf: leaf.read_text().split() for leaf in base.glob("dumb/*/cgroup.procs")}
    assert list(leaves.values()) == [[str(one)]]


def test_daemon_with_ns_pid_is_not_the_init_of_its_namespace(masters):
    """In uWSGI it is pid 1, and so ignores a SIGTERM that it has no handler for."""
    domain_type_options("pidns")
    master = masters.start("attach-daemon2 = cmd=sleep 1000,name=web,ns_pid=true")
    pid = master.pid_of("web")
    with open(f"/proc/{pid}/status") as file:
        (line,) = [line for line in file if line.startswith("NSpid:")]
    assert line.split()[-1] == "2"
    # It keeps the outer /proc, and sees later mounts.
    assert os.path.samefile(f"/proc/{pid}/ns/mnt", f"/proc/{master.pid}/ns/mnt")
    assert master.stop() == 0
    assert master.has_event("DaemonStopped", name="web", pid=pid, status=killed(signal.SIGTERM))


def test_daemon_without_ns_init_is_pid_1(masters):
    domain_type_options("pidns")
    master = masters.start(
        "attach-daemon2 = cmd=sleep 1000,name=web,ns_pid=true,ns_init=false,stop_timeout=200ms"
    )
    pid = master.pid_of("web")
    with open(f"/proc/{pid}/status") as file:
        (line,) = [line for line in file if line.startswith("NSpid:")]
    assert line.split()[-1] == "1"
    assert master.stop() == 0
    assert master.has_event("DaemonKilled", name="web", waited=NONZERO)


def test_daemon_dies_with_its_killed_helper(masters):
    """Killing the namespace's init kills the daemon, which is then restarted."""
    domain_type_options("pidns")
    master = masters.start(
        "attach-daemon2 = cmd={D}/setsid_children.sh,name=web,ns_pid=true,stop_timeout=300ms"
    )
    for _ in range(3):
        master.wait_output("settled")
    first = master.family()
    with open(f"/proc/{master.pid_of('web')}/stat") as file:
        init = int(file.read().rpartition(")")[2].split()[1])
    send(init, signal.SIGKILL)
    master.wait_started("web")
    assert not [pid for pid in first if is_alive(pid)]
    assert master.stop() == 0


# The guard.


def start_guarded(masters, text):
    domain_type_options("cgroup")
    return masters.start("kill-domain = cgroup\n" + text)


def test_guard_that_is_killed_is_replaced_immediately(masters):
    master = start_guarded(masters, "attach-daemon2 = cmd={D}/setsid_children.sh,name=web")
    for _ in range(3):
        master.wait_output("settled")
    pid = master.pid_of("web")
    first = master.guard()
    send(first, signal.SIGKILL)
    master.wait_line(GUARD_REPLACED)
    second = master.guard()
    assert second != first
    assert is_alive(pid)
    # The new guard takes over the job of the first.
    master.kill()
    master.wait_family_gone()
    wait_gone(second)
    assert not masters.cgroups()


def test_failed_guard_start_is_retried(masters):
    master = start_guarded(masters, "attach-daemon = sleep 1000")
    limits = resource.prlimit(master.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, (8, limits[1]))
    send(master.guard(), signal.SIGKILL)
    master.wait_line("cannot start the guard: .*Too many open files; .*retrying")
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, limits)
    master.wait_line("guard restarted")
    assert is_alive(master.guard())
    assert master.stop() == 0


def test_next_master_sweeps_when_guard_and_master_were_killed(masters):
    text = "attach-daemon2 = cmd={D}/setsid_children.sh,name=web"
    master = start_guarded(masters, text)
    for _ in range(3):
        master.wait_output("settled")
    guard = master.guard()
    master.signal(signal.SIGSTOP)  # or it would start another guard
    kill_all([guard])
    master.kill()
    left = master.family()
    assert len(left) >= 3, "the children should have survived without a guard"
    again = masters.start("kill-domain = cgroup\n" + text)
    assert not [pid for pid in left if is_alive(pid)]
    assert again.has_line(r"killed leftover processes of 1 daemon\(s\)")
    lines = [line for line in again.lines if line.startswith("lowsuper: ")]
    assert "leftover processes" in lines[0], "swept before anything was started"
    assert again.stop() == 0
    assert not masters.cgroups()


def test_next_master_waits_for_a_guard_that_still_cleans_up(masters):
    """The guard shares its master's lock and removes the directories before it exits."""
    master = start_guarded(masters, "attach-daemon2 = cmd=sleep 1000,name=web")
    pid = master.pid_of("web")
    with suspended(master.guard()):
        master.kill()
        again = masters.launch("test.ini")
        ended = select.poll()
        ended.register(again.pidfd, select.POLLIN)
        assert not ended.poll(700), "it should wait"  # the test expects no activity
    again.wait_ready()
    assert not is_alive(pid)
    assert is_alive(again.pid_of("web"))
    assert again.stop() == 0
    assert not masters.cgroups()


@pytest.mark.parametrize("guard_dies", [False, True])
def test_shutdown_removes_the_cgroups_that_it_passed_to_the_guard(masters, guard_dies):
    need(has_cgroups(), "cgroup v2")
    master = masters.begin(
        "".join(
            daemon_line("cgroup", "{D}/ignore_term.sh", name=name, stop_timeout="600")
            for name in ("first", "last")
        )
    )
    master.wait_ready()
    first, last = master.pid_of("first"), master.pid_of("last")
    (instance,) = masters.cgroups()
    for _ in range(2):
        master.wait_output("settled")
    guard = master.guard()
    with suspended(guard):
        master.signal(signal.SIGTERM)
        master.wait_event("DaemonStopping", name="first")  # the guard gets no crashed run
        os.killpg(first, signal.SIGKILL)
        master.wait_event("DaemonStopped", name="first", pid=first, status=killed(signal.SIGKILL))
        assert list(instance.glob("dumb/first.*"))
        if guard_dies:
            send(guard, signal.SIGKILL)
    if not guard_dies:
        wait_until(lambda: not list(instance.glob("dumb/first.*")), "the cgroup remains")
    os.killpg(last, signal.SIGKILL)
    assert master.wait() == 0
    assert not masters.cgroups()


@each_domain_type
@pytest.mark.parametrize("seed", range(times(8)))
def test_master_killed_at_any_moment_of_the_start_leaves_nothing(masters, domain_type, seed):
    moment = random.Random(f"{domain_type}{seed}")
    text = domain_type_options(domain_type) + "".join(
        daemon_line(domain_type, "{D}/double_fork.sh", name=f"web{number}") for number in range(50)
    )
    master = masters.begin(text)
    # Choose a random moment between interpreter startup and the last daemon's start.
    time.sleep(0.07 + moment.random() * 0.12)
    master.kill()
    master.wait_family_gone()
    master.wait_end_of_output()
    if not master.has_event("DaemonStarted"):
        # The guard starts with the first daemon. Until then, the next master removes the cgroups.
        again = masters.launch("test.ini")
        again.wait_ready()
        assert again.stop() == 0


def test_second_master_for_the_same_file_exits_with_an_error(masters):
    text = "attach-daemon2 = cmd=sleep 1000,name=web"
    first = start_guarded(masters, text)
    pid = first.pid_of("web")
    second = masters.launch("test.ini")
    assert second.wait() == 125
    assert second.has_line(
        rf"test\.ini is already in use by (a|another) master with pid {first.pid};"
    )
    assert is_alive(pid)
    assert first.stop() == 0
    # Now it can run.
    third = masters.launch("test.ini").wait_ready()
    assert third.stop() == 0


@needs_root
def test_reload_that_needs_a_locked_cgroup_for_the_first_time_waits_for_it(masters):
    first = masters.start("attach-daemon2 = cmd=sleep 1000,name=own,ns_pid")
    text = "kill-domain = cgroup\nattach-daemon2 = cmd=sleep 1000,name=web,max_throttle=1"
    second = masters.start(text, env={"LOWSUPER_RUNTIME_DIR": str(masters.directory / "other")})
    first.signal(signal.SIGHUP)
    first.wait_line(r"web: kill-domain .*already in use by.*retrying in 1 s")
    assert second.stop() == 0
    first.wait_event("DaemonStarted", name="web", uid=0, gid=0, domain_type="cgroup")
    assert first.stop() == 0
    assert not masters.cgroups()


def test_same_name_of_another_file_is_another_instance(masters):
    first = start_guarded(masters, "instance = same\nattach-daemon2 = cmd=sleep 1000,name=web")
    other = masters.begin(
        "kill-domain = cgroup\ninstance = same\nattach-daemon2 = cmd=sleep 1000,name=web",
        name="other.ini",
        env={"LOWSUPER_RUNTIME_DIR": str(masters.directory / "other")},
    ).wait_ready()
    assert first.stop() == 0
    assert is_alive(other.pid_of("web"))
    assert other.stop() == 0


def test_masters_without_a_file_do_not_hinder_each_other(masters):
    domain_type_options("cgroup")
    both = [
        masters.launch("--attach-daemon", "sleep 1000", "--kill-domain", "cgroup") for _ in range(2)
    ]
    for master in both:
        master.wait_ready()
    for master in both:
        assert master.stop() == 0


def test_empty_cgroup_tree_of_a_killed_master_is_removed_by_any_later_master(masters):
    need(has_cgroups(), "cgroup v2")
    first = masters.start("attach-daemon = sleep 1000")
    (left,) = masters.cgroups()
    guard = first.guard()
    first.signal(signal.SIGSTOP)  # or it starts another guard
    kill_all([guard])
    first.kill()
    first.wait_family_gone()
    other = masters.start("attach-daemon = sleep 1000", name="other.ini")
    wait_until(lambda: not left.exists())  # the master of another test may be removing it
    assert other.stop() == 0
