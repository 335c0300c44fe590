"""The properties that must hold in every state and for every action of the supervisor.

availability
    lowsuper never stops the last serving process of a service, unless a request means that. A
    deployment stops no serving process while a sibling on the new release does not serve.
convergence
    Once nothing is pending, every daemon that should run and can run is running, and stopped
    daemons are still stopped.
result
    A command succeeds only if its documented result was reached. A rollback does not fail.
writers
    Two processes never write to one volume, unless a file lets both do so. A migration does not
    start beside a process that has `stop_first`.
recovery
    A failed `apply` leaves the previous release serving if the daemon has `auto_revert`, was
    renamed, or is a removed dependency.
rejection
    A release that has failed the health check of its trial does not start on a socket that another
    process serves, unless a command asks for that or the check fails without it too.
readiness
    `apply` stops no serving process while a migration or a wanted daemon keeps its replacement from
    starting, unless it has `stop_first` or a volume.
order
    A stop of a daemon waits for the processes that required it in the file that they came from.
diff
    `diff` is empty exactly when every daemon is on the current file.
"""

from __future__ import annotations

from tests.sim.exploration.records import (
    ANSWERED_FOR,
    HANGING,
    NAMED,
    PROVEN,
    READY,
    RELOADED,
    SICK,
    STARTING,
    STOPPING,
    Client,
    Process,
)
from tests.sim.exploration.systems import GOOD, RELIABLE, load, service_of
lazy from tests.sim.exploration.model import Step

AVAILABILITY, CONVERGENCE, RESULT, DIFF = "availability", "convergence", "result", "diff"
WRITERS, RECOVERY, REJECTION = "writers", "recovery", "rejection"
READINESS, ORDER = "readiness", "order"


class Violation(BaseException):
    """A property does not hold. The supervisor would catch an `Exception` from an effect."""

    def __init__(self, kind: str, text: str) -> None:
        super().__init__(f"{kind}: {text}")
        self.kind = kind


def check_stop(step: Step, process: Process) -> None:
    """Check that lowsuper may stop a process."""
    if process.phase == STOPPING:
        return
    _check_readiness(step, process)
    _check_order(step, process)
    if process.may_stop:
        return
    name = process.daemon
    if name in step.daemons:
        _check_replacement(step, process)
    elif process.is_serving and not any(
        x.is_serving and x.daemon in step.daemons for x in step.processes.values()
    ):
        raise Violation(AVAILABILITY, f"{process} is stopped before a successor serves")


def _check_readiness(step: Step, process: Process) -> None:
    is_applying = step.client is not None and step.client.verb in ("apply", "recovery")
    if not (is_applying and process.is_serving and step.system.holds_back):
        return
    successors = [step.daemons[name] for name in step.members(process.service)]
    if process.service != "web" or any(each.stop_first for each in successors):
        return
    if process.release == step.wanted_release(successors[0].name):
        return  # a rollback has made it current again, or it is being reverted
    obstacle = step.processes.get(step.system.holds_back)
    is_outdated = step.releases.get(step.system.holds_back) != step.loaded.release
    if is_outdated or (obstacle is not None and obstacle.phase in (STARTING, HANGING)):
        raise Violation(READINESS, f"{process} is stopped before {step.system.holds_back} is ready")


def _check_order(step: Step, process: Process) -> None:
    if process.daemon not in step.stopped:
        return
    for other in step.processes.values():
        started = step.launched(other).get(other.daemon)
        is_behind = step.system.survivor and other.release == GOOD and other.phase == PROVEN
        if is_behind and started is not None and process.daemon in started.requires:
            raise Violation(ORDER, f"{process} is stopped while {other} requires it")


def _check_replacement(step: Step, process: Process) -> None:
    name = process.daemon
    if step.daemons[name].kind == "oneshot":
        raise Violation(AVAILABILITY, f"{process} is interrupted although it has not changed")
    needed = [x for x in step.requirements_of(process) if x != "migrate"]
    if not all(map(step.is_available, needed)):
        return
    if not process.is_serving:
        return
    if name not in step.replaceable and not step.is_outdated(process):
        raise Violation(AVAILABILITY, f"{process} is stopped although no request affects it")
    siblings = [x for x in step.members(process.service) if x != name and x not in step.stopped]
    if not (siblings or step.daemons[name].overlap):
        return  # a single process cannot be replaced without a gap
    others = [x for x in step.processes.values() if x.is_serving and x is not process]
    # An old instance that has only seemed to start looks like any other to lowsuper.
    others += [x for x in step.processes.values() if x.phase == ANSWERED_FOR and x.name != x.daemon]
    if not any(each.service == process.service for each in others):
        raise Violation(AVAILABILITY, f"{process} is the last serving process")
    wanted = step.wanted_release(name)
    for sibling in siblings if process.release != wanted else ():
        if step.releases.get(sibling) == wanted and not any(x.daemon == sibling for x in others):
            text = f"{process} is stopped while {sibling} on the new release does not serve"
            raise Violation(AVAILABILITY, text)


def check_shutdown(step: Step) -> None:
    """Check that the master may exit because a daemon has failed."""
    status = step.master.status()
    failed = {step.releases.get(name) for name, each in status.items() if each.state == "failed"}
    if not failed:
        raise Violation(AVAILABILITY, "the master exits although no daemon has failed")
    exchanged = [each for name, each in step.status_before().items() if service_of(name) == "db"]
    if exchanged and not (exchanged[1:] and any(each.rollout for each in exchanged)):
        return  # the exchange was over
    for each in step.processes.values():
        if each.is_serving and step.is_outdated(each) and each.release not in failed:
            raise Violation(AVAILABILITY, f"the master exits while {each} serves")


def check_start(step: Step, process: Process, previous: str) -> None:
    """Check that lowsuper may start a process. `previous` is the release of the last start."""
    name = process.name
    if name in step.stopped:
        raise Violation(CONVERGENCE, f"{name} is started although the operator stopped it")
    if name in step.processes:
        raise Violation(CONVERGENCE, f"{name} is started twice")
    was_moved = previous not in (process.release, NAMED, RELOADED) and not step.system.uses_link
    if was_moved and not step.has_loaded:
        if step.has_restored:
            raise Violation(AVAILABILITY, f"{name} changes its release in a failed reload")
        is_new = process.release == step.wanted_release(name)
        if is_new and step.status_before()[name].rollout == "skipped":
            raise Violation(AVAILABILITY, f"{name} gets the release that its rollout refused")


def check_writers(step: Step, process: Process) -> None:
    """Check that a new process can run beside the others without harm to their data."""

    def sources(daemons, name: str) -> list[str]:
        mounts = daemons[name].mounts if name in daemons else ()
        return [f"{each.source}/" for each in mounts if not each.read_only]

    def share(first: list[str], second: list[str]) -> bool:
        return any(a.startswith(b) or b.startswith(a) for a in first for b in second)

    file = step.launched(process)
    for other in step.processes.values():
        own, files = sources(file, process.daemon), (file, step.launched(other))
        is_allowed = any(share(sources(x, process.daemon), sources(x, other.daemon)) for x in files)
        if share(own, sources(files[1], other.daemon)) and not is_allowed:
            raise Violation(WRITERS, f"{process} starts on the volume of {other}")
        spec = step.daemons.get(other.daemon)
        if spec and spec.stop_first and process.daemon in spec.requires:
            raise Violation(WRITERS, f"{process} starts while {other} holds its lock")


def check_rejection(step: Step, process: Process) -> None:
    if (process.name, process.release) in step.rejected and step.is_available(process.service):
        raise Violation(REJECTION, f"{process} is started again beside a serving process")


def check_hook(step: Step) -> None:
    if step.has_restored and not step.has_loaded:
        raise Violation(RESULT, "a hook runs again after a failed reload")


def fulfils(step: Step, client: Client, process: Process) -> bool:
    """Return whether a process has started as well as a command promises."""
    spec = step.daemons.get(process.name)
    if spec is None:
        return False
    if client.verb in ("apply", "roll") and process.release != step.wanted_release(process.name):
        return False
    is_rolled = client.verb == "roll" or (client.verb == "apply" and spec.replica)
    if (
        is_rolled
        or (client.verb == "apply" and spec.auto_revert)
        or spec.overlap
        or spec.min_uptime
    ):
        # For a process that already runs, `start` can only rely on its probe.
        return process.phase in (
            (PROVEN, SICK, ANSWERED_FOR) if client.verb == "start" else (PROVEN,)
        )
    return process.phase in (READY, PROVEN, SICK)


def check_result(step: Step, client: Client, *, succeeded: bool) -> None:
    """Check the result of a command."""
    if not succeeded:
        if is_rollback(step, client) and step.is_available("web"):
            raise Violation(RESULT, "applying the old file fails")
    elif client.verb == "stop":
        if any(x.daemon in step.members(client.target) for x in step.processes.values()):
            raise Violation(RESULT, f"stop succeeds while {client.target} has a process")
    elif client.verb == "reload":
        if step.fallback is not None or (step.has_restored and not step.has_loaded):
            raise Violation(RESULT, "reload succeeds although its hook has not")
    elif client.owed:
        raise Violation(
            RESULT, f"{client.verb} succeeds before {client.owed[0][0]} has started well"
        )


def is_rollback(step: Step, client: Client) -> bool:
    return client.verb == "apply" and step.file.release in RELIABLE and "db" not in step.stopped


def check_diff(step: Step) -> None:
    """Check `diff` against the releases that the daemons really run."""
    step.loaded = step.file
    listed = step.master.diff(load(step.system, step.file))
    outdated = {each.daemon for each in step.processes.values() if step.is_outdated(each)}
    if missing := outdated - listed:
        raise Violation(DIFF, f"diff omits {min(missing)}, which is not on the current file")
    outdated |= {each.daemon for each in step.processes.values()} - step.daemons.keys()
    for name in sorted(listed - outdated):
        if step.file != step.before.loaded and not step.system.uses_link:
            break  # the master has not accepted the file
        if step.system.survivor == "db" and any(x.rollout for x in step.master.status().values()):
            break  # the dependents change in place, and the removed daemon may come back
        if name not in step.daemons:
            if step.master.status()[name].state != "backoff":
                raise Violation(DIFF, f"diff lists {name}, which is gone")
            continue
        status = step.master.status()[name]
        if status.rollout in ("failed", "skipped") and status.state == "waiting":
            continue  # its old instance has stopped with a dependency, and it returns to that one
        if step.system.uses_link or step.releases.get(name) == step.wanted_release(name):
            raise Violation(DIFF, f"diff lists {name}, which is on the current file")


def check_settled(step: Step) -> None:
    """Check a state in which nothing happens unless a faulty process or the operator acts."""
    status, processes = step.master.status(), step.processes.values()
    waiting = {name for name, each in status.items() if each.state == "waiting"}
    for each in processes:
        # A surplus replica covers for the others until their deployment has succeeded.
        # So does a removed dependency, for those that have required it.
        is_cover = any(
            status[name].rollout for name in step.members(each.service) + step.members("web")
        )
        # A daemon that gets its first replicas serves for as long as they cannot start.
        is_cover |= each.daemon == "web" and "web-1" in waiting
        if each.daemon in step.stopped or not (each.daemon in step.daemons or is_cover):
            raise Violation(CONVERGENCE, f"{each} still runs although it was stopped or removed")
    running = {each.daemon for each in processes}
    usable = {each.service for each in processes if each.is_serving}
    usable |= {name for name, each in status.items() if each.state == "done"}
    undecided = {x.service for x in processes if x.phase == HANGING and not x.is_retry}
    for name in step.daemons:
        if step.releases.get(name, RELOADED) == RELOADED and step.requirements(name) & undecided:
            continue  # startup and reload wait for the first attempt of every replica
        if status[name].rollout in ("queued", "skipped") and step.releases.get(name) == NAMED:
            continue  # it was down, and a rolling restart that is to start it has not reached it
        has_ended = status[name].state in ("done", "failed")
        has_ended |= status[name].rollout == "failed" and step.is_available(service_of(name))
        has_ended |= name in waiting and bool(step.stopped & step.needed_first(name))
        should_run = name not in step.stopped and not has_ended
        is_held_back = not undecided.isdisjoint(step.daemons[name].wants)
        if (
            should_run
            and not is_held_back
            and name not in running
            and step.requirements(name) <= usable
        ):
            raise Violation(CONVERGENCE, f"{name} does not run: {status[name].words}")
    if step.client is not None:
        _check_waiting(step, step.client)


def _check_waiting(step: Step, client: Client) -> None:
    """Check that a command has a reason to wait although nothing is pending."""
    processes = step.processes.values()
    if client.verb == "rollback":
        if any(map(step.is_outdated, processes)):
            raise Violation(CONVERGENCE, "the rollback is not completed")
    elif client.verb == "recovery":
        _check_recovered(step)
    else:
        is_hanging = any(each.phase == HANGING for each in processes)
        if client.verb == "stop" or is_rollback(step, client) or not is_hanging:
            raise Violation(RESULT, f"{client.verb} never returns")


def _check_recovered(step: Step) -> None:
    service, processes = step.system.survivor, step.processes.values()
    if step.stopped or any(each.phase == HANGING for each in processes):
        return
    is_needed = service == "web" or any(x.release == GOOD for x in processes if x.service == "web")
    is_serving = any(each.is_serving and each.service == service for each in processes)
    if (is_needed or step.members("db")) and not is_serving:
        raise Violation(RECOVERY, f"{service} is down after a failed apply")
    status = step.master.status()
    for each in processes if any(status[x].rollout for x in step.members(service)) else ():
        spec = step.daemons.get(each.daemon)
        if spec and spec.auto_revert and not step.is_outdated(each):
            raise Violation(RECOVERY, f"{each} stays on the release that has failed")
