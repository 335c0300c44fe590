"""Smart daemon scenarios, run with the real supervisor on a simulated system."""

from __future__ import annotations

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import AwaitingPidfile, CheckingPidfile, Down, Starting, Up
from lowsuper.core.events import ExecOk
from lowsuper.core.report.log_events import (
    DaemonAdopted,
    DaemonDied,
    DaemonInBackground,
    DaemonKilled,
    DaemonLeftRunning,
    DaemonStarted,
    DaemonStopping,
    MainPidChanged,
    PidfileInUse,
    PidfileMismatch,
    PidfileWaitFailed,
    ReloadCompleted,
    ShutdownStarted,
    StartupCompleted,
    WaitingForPidfile,
)
from tests.sim.host import DEAD, Program, SimulatedHost
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon

PATH = "/d.pid"
FREQ = 4 * SECOND
FORKS = Program(forks_after=SECOND, launcher_after=0, writes_after=SECOND)


def smart(name="d", **fields):
    return daemon(name, pidfile=f"/{name}.pid", freq=FREQ, start_timeout=FREQ, **fields)


@pytest.fixture(params=range(6))
def host(request):
    return SimulatedHost(request.param)


def master(host, *daemons, program=None, duration=10 * SECOND, **fields):
    """Start a master for one smart daemon, or for those given."""
    daemons = daemons or (smart(),)
    scripts = {spec.name: [program or Program()] for spec in daemons if spec.pidfile is not None}
    world = SimulatedMaster(config(*daemons, **fields), host.seed, scripts, host=host).boot()
    host.run(duration)
    return world


def pid_of(host, path=PATH):
    (process,) = [process for process in host.living(path) if process.role == "main"]
    return process.pid


def is_up(world, name="d"):
    return isinstance(world.state(name), Up) and world.state(name).pid == pid_of(world.host)


@pytest.mark.parametrize("program", [Program(writes_after=2 * SECOND), FORKS])
def test_boot_is_ready_once_the_pidfile_is_valid(host, program):
    world = master(host, program=program)
    assert is_up(world)
    (note,) = world.logged(DaemonStarted)
    # The file change notification may be slightly delayed.
    assert 0 <= note.pidfile_after - 2 * SECOND <= SECOND // 20
    assert world.logged(StartupCompleted)[0].elapsed == note.pidfile_after


def test_plain_dependent_waits_for_the_pidfile_at_boot(host):
    world = master(host, smart(), daemon("p", after=("d",)), program=FORKS, duration=SECOND)
    assert isinstance(world.state("p"), Down)
    host.run(2 * SECOND)
    assert isinstance(world.state("p"), Up)


@pytest.mark.parametrize("program", [Program(), FORKS, Program(workers=3)])
def test_next_master_adopts_the_daemon(host, program):
    first = master(host, program=program)
    pid = pid_of(host)
    first.kill_master()
    host.run(5 * SECOND)
    second = master(host, program=program)
    (note,) = second.logged(DaemonAdopted)
    assert note.pid == pid == second.state("d").pid
    assert host.launches == {PATH: 1}


def test_next_master_adopts_by_record_without_a_pidfile(host):
    first = master(host)
    pid = pid_of(host)
    first.kill_master()
    host.write(PATH, None)
    second = master(host)
    assert second.state("d").pid == pid
    assert host.launches == {PATH: 1}


def test_next_master_resumes_waiting_for_the_pidfile(host):
    first = master(host, program=FORKS, duration=SECOND + SECOND // 2)
    first.kill_master()
    second = master(host, program=FORKS)
    assert second.logged(WaitingForPidfile)
    assert [note.pid for note in second.logged(DaemonAdopted)] == [pid_of(host)]
    assert host.launches == {PATH: 1}


def test_next_master_starts_a_killed_daemon(host):
    first = master(host)
    first.kill_master()
    host.kill_main(PATH)
    assert is_up(master(host))
    assert host.launches == {PATH: 2}


def test_shutdown_leaves_smart_daemon_and_stops_plain_daemons(host):
    world = master(host, smart(), daemon("p"))
    pid = pid_of(host)
    world.terminate()
    host.run(SECOND)
    assert world.code == 0
    assert world.logged(ShutdownStarted) == [ShutdownStarted("SIGTERM", 1, 1)]
    assert world.logged(DaemonLeftRunning) == [DaemonLeftRunning("d", pid, "stop", None)]
    assert [note.name for note in world.logged(DaemonStopping)] == ["p"]
    assert pid_of(host) == pid


def test_stop_sends_the_notification_signal_without_waiting(host):
    world = master(host, smart(notify_pid=True), program=Program(stops_after=3 * SECOND))
    before = host.time
    world.terminate()
    host.run(10 * SECOND)
    assert (world.code, world.finished_at) == (0, before)
    assert not host.living(PATH)


def test_reload_readopts_the_daemon(host):
    world = master(host)
    pid = pid_of(host)
    world.reload(world.spec)
    host.run(SECOND)
    assert world.logged(ReloadCompleted) == [ReloadCompleted(0)]
    assert (world.state("d").pid, pid_of(host)) == (pid, pid)
    assert host.launches == {PATH: 1}


def test_reload_leaves_a_removed_daemon_running(host):
    world = master(host)
    world.reload(config())
    host.run(SECOND)
    assert "d" not in world.supervisor.states
    assert pid_of(host)
    assert not host.locks


@pytest.mark.parametrize("notified", [False, True])
def test_forced_reload_readopts_the_daemon(host, notified):
    world = master(host, smart(notify_pid=notified), daemon("p"))
    pid = pid_of(host)
    world.fifo("R")
    host.run(SECOND)
    assert world.logged(DaemonLeftRunning) == [
        DaemonLeftRunning("d", pid, "reload", 1 if notified else None)
    ]
    assert [note.name for note in world.logged(DaemonKilled)] == ["p"]
    assert (world.state("d").pid, pid_of(host)) == (pid, pid)
    assert host.launches == {PATH: 1}


@pytest.mark.parametrize("brutal", [False, True])
@pytest.mark.parametrize("program", [Program(stops_after=SECOND), FORKS, Program(stops_after=None)])
def test_pidfile_change_stops_the_old_instance_first(host, program, brutal):
    """The simulation fails if the old instance overlaps with the new one."""
    world = master(host, smart(stop_timeout=2 * SECOND), program=program)
    old = host.processes[pid_of(host)]
    new = smart(stop_timeout=2 * SECOND).replace(pidfile="/new.pid")
    if brutal:
        world.next_spec = config(new)
        world.fifo("R")
    else:
        world.reload(config(new))
    host.run(10 * SECOND)
    (note,) = world.logged(DaemonStopping)
    assert (note.pid, note.reason) == (old.pid, "reload")
    assert bool(world.logged(DaemonKilled)) == (program.stops_after is None)
    assert not host.living(PATH)
    assert world.state("d").pid == pid_of(host, "/new.pid")
    assert host.launches == {PATH: 1, "/new.pid": 1}
    assert host.processes[world.state("d").pid].born >= old.born + 10 * SECOND
    assert list(host.locks) == ["/new.pid"]
    assert len(world.logged(ReloadCompleted)) == 1


def test_reload_with_another_pidfile_stops_a_daemon_that_waits_for_it(host):
    world = master(host, program=FORKS, duration=SECOND + SECOND // 2)
    host.run()
    assert isinstance(world.state("d"), AwaitingPidfile)
    world.reload(config(smart().replace(pidfile="/new.pid")))
    host.run(10 * SECOND)
    assert not host.living(PATH)
    assert world.state("d").pid == pid_of(host, "/new.pid")
    assert not world.logged(DaemonLeftRunning)


@pytest.mark.parametrize("slow", [0, SECOND])
def test_reload_changes_a_daemon_from_smart_to_plain_and_back(host, slow):
    world = master(host, program=Program(stops_after=slow))
    world.scripts["d"].append(Behaviour(stops_after=slow))
    world.reload(config(daemon("d")))
    host.run(3 * SECOND)
    assert not host.living(PATH)
    assert world.live["d"].main
    assert isinstance(world.state("d"), Up)
    world.reload(config(smart()))
    host.run(3 * SECOND)
    assert world.live["d"].empty
    assert is_up(world)
    assert not world.logged(DaemonLeftRunning)
    assert host.launches == {PATH: 2}


def test_reload_that_swaps_pidfiles_stops_both_daemons_first(host):
    pair = smart("d"), smart("e")
    world = master(host, *pair, program=Program(stops_after=SECOND))
    before = pid_of(host), pid_of(host, "/e.pid")
    world.reload(config(pair[0].replace(pidfile="/e.pid"), pair[1].replace(pidfile="/d.pid")))
    host.run(10 * SECOND)
    assert world.state("d").pid == pid_of(host, "/e.pid") not in before
    assert world.state("e").pid == pid_of(host, "/d.pid") not in before
    assert host.launches == {"/d.pid": 2, "/e.pid": 2}


def test_new_owner_of_a_pidfile_waits_for_the_previous_owner(host):
    world = master(host, program=Program(stops_after=2 * SECOND))
    world.reload(config(smart().replace(pidfile="/new.pid"), smart("n").replace(pidfile=PATH)))
    host.run(SECOND)
    assert world.state("n") == Down()
    host.run(10 * SECOND)
    assert world.state("n").pid == pid_of(host)
    assert world.state("d").pid == pid_of(host, "/new.pid")
    assert host.launches == {PATH: 2, "/new.pid": 1}


@pytest.mark.parametrize("path", ["d.pid", "/d.pid"])
def test_directory_change_stops_a_daemon_with_a_relative_pidfile(host, path):
    spec = smart().replace(pidfile=path)
    world = master(host, spec)
    old = pid_of(host, path)
    world.reload(config(spec, chdir="/elsewhere"))
    host.run(SECOND)
    relative = path == "d.pid"
    assert [note.pid for note in world.logged(DaemonStopping)] == [old] * relative
    world.reload(config(spec, chdir="/elsewhere"))
    host.run(SECOND)
    assert len(world.logged(DaemonLeftRunning)) == 2 - relative
    assert host.launches == {path: 1 + relative}
    assert world.state("d").pid == pid_of(host, path)


def test_shutdown_waits_for_a_daemon_that_a_reload_is_stopping(host):
    world = master(host, program=Program(stops_after=2 * SECOND))
    world.reload(config(smart().replace(pidfile="/new.pid")))
    host.run(SECOND)
    world.terminate()
    host.run(10 * SECOND)
    assert world.code == 0
    assert not host.living(PATH)
    assert host.launches == {PATH: 1}


@pytest.mark.parametrize("found", [False, True])
def test_exit_is_followed_by_an_immediate_start(host, found):
    world = master(host)
    if found:
        world.kill_master()
        world = master(host)
    old, before = pid_of(host), host.time
    host.kill_main(PATH)
    host.settle()
    assert host.launches == {PATH: 2}
    host.run(SECOND)
    assert is_up(world)
    (note,) = world.logged(DaemonDied)
    assert (note.pid, note.retry_delay) == (old, 0)
    assert world.notes[-1][0] - before <= SECOND // 20


def test_crash_stops_leftover_processes_before_the_next_start(host):
    stay = Program(workers=2, workers_stay=True, workers_stop_after=None)
    world = master(host, smart(stop_timeout=2 * SECOND), program=stay)
    host.kill_main(PATH)
    host.run(10 * SECOND)
    assert is_up(world)
    assert [note.waited for note in world.logged(DaemonKilled)] == [2 * SECOND]
    assert host.launches == {PATH: 2}


@pytest.mark.parametrize("late", [0, SECOND])
def test_upgrade_in_place_is_followed(host, late):
    world = master(host, program=Program(workers=1))
    old = pid_of(host)
    host.upgrade(PATH, late)
    host.run(3 * SECOND)
    assert is_up(world)
    assert [(note.old_pid, note.new_pid) for note in world.logged(MainPidChanged)] == [
        (old, pid_of(host))
    ]
    assert host.launches == {PATH: 1}


@pytest.mark.parametrize("has_status", [False, True])
def test_failed_upgrade_returns_to_the_old_process(host, has_status):
    """The old process rewrites the pidfile when it notices that the new one has exited."""
    world = master(host, program=Program(workers=1))
    old = host.main(PATH)
    parent = old.parent if has_status else None  # otherwise the exit is reported without a status
    new = host.fork(PATH, old.leaf, "main", old.program, parent=parent)
    host.write(PATH, new.pid)
    host.run(SECOND)
    assert world.state("d").pid == new.pid
    host.die(new, 256)
    host.run(SECOND // 2)
    host.write(PATH, old.pid)
    host.run(10 * SECOND)
    assert world.state("d").pid == old.pid
    moved = [(note.old_pid, note.new_pid) for note in world.logged(MainPidChanged)]
    assert moved == [(old.pid, new.pid), (new.pid, old.pid)]
    assert host.launches == {PATH: 1}
    assert old.alive


@pytest.mark.parametrize("ends", [False, True])
def test_briefly_invalid_pidfile_is_not_logged(host, ends):
    world = master(host)
    pid = pid_of(host)
    host.write(PATH, None)
    host.run(SECOND + SECOND // 2)
    if ends:
        host.kill_main(PATH)
    else:
        host.write(PATH, pid)
    host.run(5 * SECOND)
    assert is_up(world)
    assert not world.logged(PidfileMismatch)
    assert host.launches == {PATH: 1 + ends}


@pytest.mark.parametrize("number", [None, 0, 1, DEAD])
def test_corrupted_pidfile_of_a_running_daemon_starts_nothing(host, number):
    world = master(host)
    for _ in range(3):
        host.write(PATH, number)
        host.run(SECOND)
    assert is_up(world)
    assert len(world.logged(PidfileMismatch)) == 1
    assert host.launches == {PATH: 1}


@pytest.mark.parametrize("number", [None, 0, 1, DEAD])
def test_own_pidfile_is_rewritten(host, number):
    world = master(host, smart(daemonize=True), program=Program(writes="never"))
    pid = pid_of(host)
    for _ in range(3):
        host.write(PATH, number)
        host.run(3 * SECOND)
        assert host.files[PATH] == pid
    assert len(world.logged(PidfileMismatch)) == 1


@pytest.mark.parametrize("command", ["q", "r"])
def test_own_pidfile_is_rewritten_before_the_daemon_is_left_running(host, command):
    world = master(host, smart(daemonize=True), program=Program(writes="never"))
    pid = pid_of(host)
    host.write(PATH, None)
    host.run(SECOND)
    world.fifo(command)
    host.run(SECOND // 2)
    assert host.files[PATH] == pid
    assert host.launches == {PATH: 1}


def test_own_pidfile_is_removed_when_the_daemon_exits(host):
    world = master(host, smart(daemonize=True), program=Program(writes="never", lives=SECOND))
    world.terminate()
    host.run(10 * SECOND)
    world = master(host, smart(daemonize=True, control=True), program=Program(writes="never"))
    host.kill_main(PATH)
    host.run(SECOND)
    assert world.code == 137
    assert PATH not in host.files


@pytest.mark.parametrize("launcher", [None, 0])
def test_missing_pidfile_causes_retries_without_overlap(host, launcher):
    program = Program(writes="never", forks_after=launcher, launcher_status=0)
    world = master(host, program=program, duration=30 * SECOND)
    notes = world.logged(PidfileWaitFailed)
    assert len(notes) > 2
    assert {note.has_processes for note in notes} == {True}
    assert host.launches[PATH] - len(notes) in (0, 1)


def test_failed_launcher_is_retried_after_the_restart_delay(host):
    program = Program(lives=0, status=256, forks_after=SECOND)
    world = master(host, program=program, duration=7 * SECOND - 1)
    notes = world.logged(PidfileWaitFailed)
    assert [note.retry_delay for note in notes] == [SECOND, 2 * SECOND, 3 * SECOND, 4 * SECOND][
        : len(notes)
    ]
    assert host.launches[PATH] == 4


def test_second_master_waits_and_takes_over(host):
    first, second = master(host), master(host)
    pid = pid_of(host)
    assert second.logged(PidfileInUse)
    assert isinstance(second.state("d"), CheckingPidfile)
    first.kill_master()
    host.run(SECOND)
    assert (second.state("d").pid, pid_of(host)) == (pid, pid)
    third = master(host)
    second.terminate()
    host.run(SECOND)
    assert (third.state("d").pid, pid_of(host)) == (pid, pid)
    assert host.launches == {PATH: 1}


def test_touch_restarts_all_processes_of_the_daemon(host):
    program = Program(workers=1, stops_after=None, workers_stop_after=None)
    world = master(host, smart(stop_timeout=2 * SECOND), program=program)
    old = pid_of(host)
    world.touch("d")
    host.run(SECOND)
    host.write(PATH, None)
    host.run(5 * SECOND)
    assert is_up(world)
    assert pid_of(host) != old
    assert host.launches == {PATH: 2}


def test_shutdown_stops_a_starting_daemon_without_a_pidfile(host):
    world = master(host, program=Program(exec_after=2 * SECOND), duration=SECOND)
    assert isinstance(world.state("d"), Starting)
    world.terminate()
    host.run(SECOND)
    assert world.code == 0
    assert not host.living(PATH)


def test_shutdown_during_a_restart_waits_for_the_exit(host):
    world = master(host, program=Program(stops_after=2 * SECOND))
    world.touch("d")
    host.run()
    before = host.time
    world.terminate()
    host.run(10 * SECOND)
    assert world.code == 0
    assert world.finished_at - before == 2 * SECOND
    assert not host.living(PATH)


def test_backgrounded_plain_daemon_is_watched_and_unblocks_others(host):
    plain = Behaviour(lives=0, status=0, leaves=1)
    world = SimulatedMaster(
        config(daemon("p"), daemon("q", after=("p",))), host.seed, {"p": [plain]}, host=host
    )
    world.boot()
    host.run(SECOND)
    assert len(world.logged(DaemonInBackground)) == 1
    assert isinstance(world.state("p"), Up)
    assert isinstance(world.state("q"), Up)
    world.terminate()
    host.run(20 * SECOND)
    assert world.code == 0


POLICIES = pytest.mark.parametrize("policy", [{"control": True}, {"restart": "never"}], ids=str)


def reload_notified(host, program, policy):
    """Reload a daemon whose notification is its stop signal."""
    spec = smart(notify_pid=True, reload_signal=15, stop_timeout=2 * SECOND, **policy)
    world = master(host, spec, program=program)
    world.reload(world.spec)
    host.run(20 * SECOND)
    return world


@POLICIES
@pytest.mark.parametrize("workers", [0, 1])
@pytest.mark.parametrize("delay", [0, SECOND])
def test_daemon_that_exits_when_notified_is_started_again(host, delay, workers, policy):
    program = Program(
        stops_after=delay, workers=workers, workers_stay=True, workers_stop_after=None
    )
    world = reload_notified(host, program, policy)
    assert is_up(world)
    assert host.launches == {PATH: 2}


@POLICIES
def test_exit_long_after_a_notification_follows_the_policy(host, policy):
    reload_notified(host, Program(stops_after=3 * SECOND), policy)
    assert not host.living(PATH)
    assert host.launches == {PATH: 1}


def reload_patiently(host, signal, stops_after, policy):
    """Reload a daemon that has a long `stop_timeout`, and let one second pass."""
    spec = smart(
        notify_pid=True, reload_signal=signal, stop_signal=12, stop_timeout=300 * SECOND, **policy
    )
    world = master(host, spec, program=Program(stops_after=stops_after))
    world.reload(world.spec)
    host.run(SECOND)
    return world


@POLICIES
@pytest.mark.parametrize(("signal", "delay"), [(10, 5), (3, 60), (12, 60)])
def test_slow_response_to_a_notification_is_no_crash(host, signal, delay, policy):
    world = reload_patiently(host, signal, delay * SECOND, policy)
    host.run(100 * SECOND)
    assert is_up(world)
    assert host.launches == {PATH: 2}


@POLICIES
@pytest.mark.parametrize("status", [0, 1 << 8, 129 << 8])
def test_any_exit_code_can_be_the_response_to_a_notification(host, status, policy):
    world = reload_patiently(host, None, None, policy)
    host.kill_main(PATH, status)
    host.run(20 * SECOND)
    assert is_up(world)


@POLICIES
@pytest.mark.parametrize(
    ("signal", "delay", "status"), [(None, 0, 11), (15, 0, 9), (None, 10, 0), (10, 10, 1 << 8)]
)
def test_exit_unrelated_to_a_notification_follows_the_policy(host, signal, delay, status, policy):
    reload_patiently(host, signal, None, policy)
    host.run(delay * SECOND)
    host.kill_main(PATH, status)
    host.run(20 * SECOND)
    assert host.launches == {PATH: 1}


@POLICIES
def test_exit_of_a_successor_is_no_response_to_a_notification(host, policy):
    reload_patiently(host, None, None, policy)
    host.upgrade(PATH)
    host.run(2 * SECOND)
    host.kill_main(PATH, 0)
    host.run(20 * SECOND)
    assert host.launches == {PATH: 1}


def miss_start(host, spec):
    """Return a master that has not noticed that the program of its daemon runs."""
    world = master(host, spec, program=Program(exec_after=SECOND), duration=0)
    post = world.post
    world.post = lambda name, event: isinstance(event, ExecOk) or post(name, event)
    host.run(2 * SECOND)
    assert isinstance(world.state("d"), Starting)
    return world


@pytest.mark.parametrize("request_name", ["terminate", "reload"])
def test_program_that_runs_before_its_start_is_reported_is_left_running(host, request_name):
    world = miss_start(host, smart())
    running = host.living(PATH)
    if request_name == "reload":
        world.reload(world.spec)
    else:
        world.terminate()
    host.run(10 * SECOND)
    assert world.logged(DaemonLeftRunning)
    assert host.living(PATH) == running


@pytest.mark.parametrize("request_name", ["terminate", "reload"])
@pytest.mark.parametrize("daemonize", [False, True])
def test_program_that_runs_before_its_start_is_reported_is_notified(host, request_name, daemonize):
    world = miss_start(host, smart(notify_pid=True, daemonize=daemonize))
    if request_name == "reload":
        world.reload(world.spec)
    else:
        world.terminate()
    host.run(10 * SECOND)
    assert world.logged(DaemonLeftRunning)[0].signal == (1 if request_name == "reload" else 15)


def test_unreported_program_is_not_left_running_if_its_pidfile_cannot_be_written(host):
    host.writable = False
    world = miss_start(host, smart(daemonize=True))
    world.terminate()
    host.run(10 * SECOND)
    assert world.code == 0
    assert not host.living(PATH)
