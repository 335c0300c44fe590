"""The requests and faults of a scenario.

An operation tells the checker which daemons it may affect, acts, and waits for the effect that it
must have. Requests for named daemons go to `targets`; all other daemons must not notice them.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Container
from dataclasses import dataclass

from tests.integration.combinations.checker import Checker
from tests.integration.combinations.features import DEPENDENT, SMART, TIMERS
from tests.integration.combinations.output import has_log_file
from tests.integration.combinations.states import GIVES_UP, recognize
from tests.integration.combinations.subject import Run, Subject
from tests.integration.combinations.testbed import (
    Request,
    Testbed,
    ViolationError,
    list_processes,
    mount_tmpfs,
)

STALL_SECONDS = 3
AUXILIARY = {
    f"lowsuper-{role}" for role in ("guard", "logger", "tee", "relay", "spare", "http", "match")
}

Action = Callable[[Testbed, Checker, list[Subject]], None]


@dataclass(frozen=True)
class Operation:
    act: Action
    invariant: int  # violated if the operation affects a daemon that it should not


OPERATIONS: dict[str, Operation] = {}


def operation(invariant: int) -> Callable[[Action], Action]:
    def register(act: Action) -> Action:
        OPERATIONS[act.__name__.replace("_", "-")] = Operation(act, invariant)
        return act

    return register


def _release(bed: Testbed, *switches: str) -> None:
    for subject in bed.subjects:
        subject.clear(*switches)


def _complete(bed: Testbed, request: Request, verb: str) -> dict:
    """Return the response to a request that may wait for stopping daemons."""
    if not bed.watch(2, request.poll):
        _release(bed, "hold-exit")
    return bed.response(request, verb)


def _runs_to_stop(subjects: list[Subject]) -> list[Run]:
    return [run for each in subjects if not each.has("overlap", *TIMERS) for run in each.active]


def _expect_stop(bed: Testbed, runs: list[Run]) -> None:
    bed.wait_all(runs, lambda run: not run.is_active, 5, "was not stopped")


def _tied_to_master(bed: Testbed) -> list[Subject]:
    """Return the daemons that do not survive a reload or the exit of the master."""
    return [
        each for each in bed.subjects if not each.has(*SMART) or each.has("notifypid", "legion")
    ]


def _signal(checker: Checker, subjects: list[Subject], number: int) -> list[Run]:
    checker.permit_restart(subjects)
    for subject in subjects:
        subject.may_be_down |= subject.has(*GIVES_UP, *TIMERS)
    runs = [run for subject in subjects for run in subject.active]
    for run in runs:
        run.send(number)
    return runs


# Requests


def _load(bed: Testbed, verb: str, restarted: list[Subject]) -> None:
    # A reload lets a running oneshot finish, and restarts its dependencies only then.
    busy = [x for x in restarted if verb == "reload" and x.has("oneshot", *TIMERS)]
    busy = [each for each in busy if each.active]
    postponed = {f"{each.name}-{kind}" for each in busy for kind in ("service", "job")}
    runs = _runs_to_stop([x for x in restarted if x not in busy and x.name not in postponed])
    bed.write_config()
    response = _complete(bed, bed.send(verb), verb)
    if not response["ok"] and bed.repairs:  # the configuration refers to a missing file
        bed.repair()
        response = _complete(bed, bed.send(verb), verb)
    if not response["ok"]:
        raise ViolationError(5, f"{verb} failed: {response}")
    if verb == "reload":  # the response comes early, and the reload waits for stopping daemons
        bed.watch(1)
        _release(bed, "hold-exit")
    _expect_stop(bed, runs)


@operation(6)
def reload(bed, checker, targets):
    if any(subject.has("control") and subject.has("notifypid") for subject in bed.subjects):
        bed.repair()  # it exits on the notification, and a failed start would stop the master
    is_ordered = any(subject.has(*DEPENDENT) for subject in bed.subjects)
    for subject in _tied_to_master(bed):
        checker.permit_restart(
            [subject], overlap=not is_ordered or recognize(subject) == "covering"
        )
    checker.permit_start(each for each in bed.subjects if each.state == "failed")
    _load(bed, "reload", [each for each in bed.subjects if not each.has(*SMART)])


@operation(6)
def apply(bed, checker, targets):
    checker.permit_restart(targets, overlap=True)
    for subject in targets:
        subject.revision += 1
    _load(bed, "apply", [each for each in targets if not each.has(*SMART)])


@operation(6)
def apply_busy_address(bed, checker, targets):
    """Configure a `metrics` address that cannot be bound."""
    holder = socket.create_server(("127.0.0.1", 0))
    bed.repairs.append(holder.close)
    bed.options["metrics"] = f"127.0.0.1:{holder.getsockname()[1]}"
    checker.permit_restart(filter(_has_unfinished_overlap, targets), overlap=True)
    _load(bed, "apply", [])


def _has_unfinished_overlap(subject: Subject) -> bool:
    """Return whether a changed daemon is on trial, so that `apply` deploys it again.

    An old process that merely drains is no reason for that.
    """
    is_changed = subject.has("overlap") and subject.revision > 0
    is_on_trial = subject.status.get("rollout") or any(x.is_active for x in subject.runs[:-1])
    return is_changed and bool(is_on_trial)


@operation(6)
def restart(bed, checker, targets):
    runs = _runs_to_stop(targets)
    checker.permit_restart(targets, overlap=True)
    rolled = [each for each in targets if each.has("replicas") and not each.has(*TIMERS)]
    for subject in rolled:
        _request_restart(bed, subject, rolling=True)
    if others := [each for each in targets if each not in rolled]:
        _request_restart(bed, *others)
    _expect_stop(bed, runs)


def _request_restart(bed: Testbed, *subjects: Subject, **fields: object) -> None:
    """Repair and repeat if the master refuses to stop a daemon that lacks a file."""
    if bed.repairs and bed.response(bed.send("restart", *subjects, **fields), "restart")["ok"]:
        return
    bed.repair()
    bed.call("restart", *subjects, **fields)


@operation(6)
def reload_daemons(bed, checker, targets):
    """Run `reload_command`. Whether it succeeds, fails or is refused, no daemon may be affected."""
    # Without the command the request sends `reloadsignal`, which makes the test daemon exit.
    chosen = [each for each in targets if each.has("control-commands") or not each.has("signals")]
    for request in [bed.send("reload", subject) for subject in chosen]:
        bed.response(request, "reload")


@operation(6)
def start(bed, checker, targets):
    checker.permit_start(each for each in targets if not each.active or each.has(*TIMERS))
    bed.call("start", *targets)


@operation(6)
def stop(bed, checker, targets):
    checker.permit_restart(targets)
    for subject in targets:
        subject.may_be_down = True
    bed.call("stop", *targets)
    bed.wait_all(targets, lambda subject: not subject.active, 5, "was not stopped")


@operation(6)
def touch(bed, checker, targets):
    watching = [subject for subject in targets if subject.has("touch")]
    runs = _runs_to_stop([subject for subject in watching if recognize(subject) == "ready"])
    checker.permit_restart(watching, overlap=True)
    for subject in targets:
        (bed.base / "touched" / subject.name).touch()
    _expect_stop(bed, runs)


@operation(6)
def retry_migration(bed, checker, targets):
    """Run the required oneshots again: twice with a failure, then with success."""
    jobs = [job for each in targets for job in each.dependencies if job.state == "done"]
    if not jobs:
        return
    bed.repair()
    checker.permit_restart(jobs)
    for job in jobs:
        job.set("crash")
    for _ in range(2):
        bed.call("restart", *jobs)
        bed.watch(0.5)
        bed.wait_all(jobs, lambda job: job.state == "backoff", 6, "does not run")
    for job in jobs:
        job.clear("crash")
    bed.wait_all(jobs, lambda job: job.state == "done", 6, "is not retried")


# The master


def _reexec(bed: Testbed, meanwhile: Callable[[], object] = lambda: None) -> bool:
    """Re-execute the master while clients wait. Return False for a legitimate refusal."""
    held = [each for each in bed.subjects if recognize(each) == "starting"]
    held = [each for each in held if not each.active[-1].may_stop and not each.has("idle-stop")]
    clients = [bed.send("wait", subject, **{"for": "exited"}) for subject in held]
    bed.observe()
    clients = [client for client in clients if not client.poll()]
    request = bed.send("reexec")
    meanwhile()
    response = _complete(bed, request, "reexec")
    bed.observe()
    # Without a cgroup, the lease of a smart daemon cannot be passed to the new program.
    may_refuse = any(
        each.has("legion")
        and each.has(*SMART)
        and ("ns_pid" in each.keys or "kill-domain" in bed.options)
        for each in bed.subjects
    )
    if not response["ok"] and not may_refuse:
        raise ViolationError(1, f"reexec failed: {response}")
    for client in clients:
        if client.poll():
            raise ViolationError(1, f"a client stopped waiting: {client.response}")
    return response["ok"]


@operation(1)
def reexec(bed, checker, targets):
    _reexec(bed)


@operation(1)
def crash_during_reexec(bed, checker, targets):
    def read_stack_address() -> str:
        with open(f"/proc/{bed.master.pid}/stat") as file:
            return file.read().rpartition(")")[2].split()[25]

    def crash_after_execve() -> None:
        deadline = time.monotonic() + 5
        while read_stack_address() == before and time.monotonic() < deadline:
            time.sleep(0.01)
        _signal(checker, [each for each in targets if each.serving], signal.SIGKILL)

    before = read_stack_address()
    _reexec(bed, crash_after_execve)


@operation(1)
def upgrade(bed, checker, targets):
    """Re-execute a master of an earlier release as the program under test."""
    bed.install(bed.program)
    if not _reexec(bed):
        restart_master(bed, checker, targets)


def stop_master(bed: Testbed, checker: Checker, number: int, pause: float = 0) -> None:
    """Signal the master and wait for its exit. A stalled reader resumes after the pause."""
    checker.permit_restart(_tied_to_master(bed))
    checker.permit_restart(each for each in bed.subjects if not each.active or each.is_set("crash"))
    master, bed.master = bed.master, None
    master.send_signal(number)
    _release(bed, "hold-exit")
    bed.watch(pause)
    bed.reader.enabled.set()
    bed.wait(lambda: master.poll() is not None, 5, "the master does not exit")
    if number == signal.SIGTERM and master.returncode:
        raise ViolationError(5, f"the master stopped with status {master.returncode}")
    runs = [run for each in bed.subjects if not each.has(*SMART) for run in each.runs]
    bed.wait_all(runs, lambda run: not run.pid, 5, "outlives the master")


def _start_next_master(bed: Testbed, checker: Checker) -> None:
    bed.repair()
    checker.expect_adoption()
    bed.start_master()


@operation(2)
def restart_master(bed, checker, targets):
    stop_master(bed, checker, signal.SIGTERM)
    _start_next_master(bed, checker)


@operation(2)
def kill_master(bed, checker, targets):
    stop_master(bed, checker, signal.SIGKILL)
    _start_next_master(bed, checker)


def _excuse_last_lines(runs: list[Run]) -> None:
    for run in runs:
        count = run.values.get("wrote", 0)
        run.lines_in_transit.update(range(count - 3, count + 1))


@operation(2)
def pause_master(bed, checker, targets):
    bed.master.send_signal(signal.SIGSTOP)
    time.sleep(STALL_SECONDS)
    bed.master.send_signal(signal.SIGCONT)


@operation(2)
def exhaust_descriptors(bed, checker, targets):
    pid = bed.master.pid
    used = set(map(int, os.listdir(f"/proc/{pid}/fd")))
    first_free = min(set(range(len(used) + 1)) - used)
    limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
    _expect_failed_starts(bed)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, (first_free, limits[1]))
    time.sleep(STALL_SECONDS)
    resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)


# Faults of daemons and auxiliary processes


@operation(2)
def crash(bed, checker, targets):
    _signal(checker, targets, signal.SIGKILL)


@operation(6)
def crash_dependencies(bed, checker, targets):
    """Only `requires` ties a running daemon to another."""
    checker.permit_restart(subject for subject in targets if subject.has("requires"))
    services = [each for subject in targets for each in subject.dependencies if each.serving]
    _signal(checker, services, signal.SIGKILL)
    bed.wait_all(
        services,
        lambda each: bed.repairs or any(not run.may_stop for run in each.serving),
        5,
        "is not restarted",
    )


@operation(2)
def fail_health(bed, checker, targets):
    """Make daemons unhealthy: real evidence must still get them restarted."""
    bed.repair()
    monitored = [each for each in targets if each.has("health-exec", "health-http", "watchdog")]
    ready = [subject for subject in monitored if recognize(subject) == "ready"]
    _expect_stop(bed, _signal(checker, ready, signal.SIGUSR1))


def _signal_auxiliaries(bed: Testbed, number: int, spared: Container[str] = ()) -> None:
    found = {pid: name for pid, (name, _) in list_processes().items() if name in AUXILIARY}
    # `spared` applies only to the processes of earlier masters.
    found = {pid: name for pid, name in found.items() if pid > bed.master.pid or name not in spared}
    bed.log("signal", number, found)
    for pid in found:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@operation(2)
def kill_auxiliaries(bed, checker, targets):
    """Known limit: the block that a tee, logger or relay is copying may be lost or repeated."""
    _signal_auxiliaries(bed, signal.SIGKILL)
    for subject in bed.subjects:
        subject.refresh()
        _excuse_last_lines(subject.runs)


@operation(2)
def stop_auxiliaries(bed, checker, targets):
    def is_resumed() -> bool:
        # The logger of an earlier master is continued by its next input.
        has_input = any(
            each.serving and each.has("log-rotated", "log-ring") for each in bed.subjects
        )
        stopped = [pid for pid, (_, state) in list_processes().items() if state == "T"]
        return not any(has_input or pid > bed.master.pid for pid in stopped)

    # Known limit: the guard of an earlier master has no parent or input that would continue it.
    _signal_auxiliaries(bed, signal.SIGSTOP, {"lowsuper-guard"})
    bed.watch(0.5)
    bed.wait(is_resumed, 5, "an auxiliary process remains stopped")


# Files and directories


def _move_away(bed: Testbed, *names: str) -> None:
    for name in names:
        path = bed.base / name
        if path.exists():
            moved = path.rename(path.with_suffix(".moved"))
            bed.repairs.append(lambda moved=moved, path=path: moved.rename(path))
    _expect_failed_starts(bed)


def _expect_failed_starts(bed: Testbed) -> None:
    for subject in bed.subjects:
        subject.may_be_down |= subject.has(*GIVES_UP, *TIMERS)


@operation(2)
def remove_files(bed, checker, targets):
    """Remove the configuration, the sources of secrets, and the pidfiles that have been read."""
    _move_away(bed, "secrets/env", "secrets/key")
    bed.config.unlink(missing_ok=True)
    for subject in targets:
        if recognize(subject) == "ready":
            (subject.home / "pid").unlink(missing_ok=True)


@operation(2)
def rename_directories(bed, checker, targets):
    _move_away(bed, "work", "cwd")


@operation(2)
def remove_directories(bed, checker, targets):
    for path in (bed.base / "work", bed.base / "cwd"):
        if path.exists():
            path.rmdir()
            bed.repairs.append(path.mkdir)
    _expect_failed_starts(bed)


@operation(6)
def remove_sockets(bed, checker, targets):
    """Remove the control socket, which comes back, and `listen` sockets, which need a restart."""
    bed.repair()
    bed.socket.unlink()
    bed.wait_all(targets, lambda subject: subject.status, 5, "the control socket is not restored")
    if listening := [subject for subject in targets if subject.has("listen-unix")]:
        for subject in listening:
            (bed.base / "sockets" / subject.name).unlink(missing_ok=True)
        restart(bed, checker, listening)


@operation(6)
def unmount_disk(bed, checker, targets):
    """Only the daemons that require the mount stop, and they start again when it returns."""
    users = [subject for subject in bed.subjects if subject.has("requires-device")]
    if any(subject.has("control") for subject in users):
        return  # its exit may stop the master
    runs = _runs_to_stop(users)
    checker.permit_restart(users)
    subprocess.run(["umount", "--lazy", bed.base / "disk"], check=True)
    bed.watch(0.5)
    _expect_stop(bed, runs)
    mount_tmpfs(bed.base / "disk", "1m")


# Output


def _burst(subjects: list[Subject]) -> None:
    for subject in subjects:
        for run in subject.active:
            run.send(signal.SIGWINCH)


@operation(2)
def stall_reader(bed, checker, targets):
    bed.reader.enabled.clear()
    _burst(bed.subjects)
    bed.watch(STALL_SECONDS)
    bed.reader.enabled.set()


@operation(2)
def stall_reader_at_exit(bed, checker, targets):
    bed.reader.enabled.clear()
    _burst(bed.subjects)
    bed.watch(0.5)
    stop_master(bed, checker, signal.SIGTERM, STALL_SECONDS)
    _start_next_master(bed, checker)


@operation(2)
def fill_disk(bed, checker, targets):
    logging = [subject for subject in bed.subjects if has_log_file(subject)]
    # A line of `ready = log:` that cannot be written cannot be read either.
    bed.watch(5, lambda: all(recognize(each) for each in logging if each.has("ready-log")))
    for subject in logging:  # without rotation the daemon itself gets the error
        subject.may_lose_output |= not subject.has("log-rotated")
    filler = bed.base / "logs/filler"
    with contextlib.suppress(OSError):
        filler.write_bytes(bytes(8 << 20))
    _burst(logging)
    bed.watch(1)
    filler.unlink()
