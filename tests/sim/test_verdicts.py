"""The master's verdict on a request, and the conditions of `wait`."""

from __future__ import annotations

import json

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Finished
from lowsuper.core.events import ControlCommand, StartTriggered
from lowsuper.core.master import milestones
from lowsuper.core.master.tickets import FRESH_TICKETS, MAX_TICKETS, Ticket, Tickets
from lowsuper.core.master.verdicts import MAX_RESTARTS, MAX_RETRIES, Goal
from lowsuper.core.spec.values import Command
from lowsuper.master.handlers.verdicts import VerdictDesk
from tests.sim.clients import SUCCEEDED, Operator
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon
from tests.support.pure.config_world import load_text
from tests.support.pure.sim_setups import GOOD

STEP = SECOND // 10
SLOW = Behaviour(exec_after=2 * SECOND, stops_after=2 * SECOND)
BROKEN = Behaviour(fails=("execve", 2))
CRASHING = Behaviour(lives=SECOND, status=3 << 8)


class Office:
    """A simulated master whose tickets are judged as by the main loop."""

    def __init__(self, *daemons, options=None, **scripts):
        self.world = SimulatedMaster(config(*daemons, **options or {}), scripts=scripts)
        self.desk = VerdictDesk(None, self.world.supervisor)
        observe = self.world.on_state_changed

        def on_state_changed(name, state):
            observe(name, state)
            self.desk.tickets.on_entered(name, state)

        self.world.on_state_changed = on_state_changed
        self.world.boot().run(30 * SECOND)

    def ask(self, command, *names, kind=None):
        goals = {name: Goal(kind or command, self.world.state(name).run) for name in names}
        self.world.steer(command, names)
        self.world.run()
        key = self.desk.open(goals)
        self.desk.on_settled()
        return key

    def run(self, duration):
        for _ in range(duration // STEP):
            self.world.run(STEP)
            self.desk.on_settled()

    def result(self, key):
        ticket = self.desk.tickets.get(key)
        if ticket.is_open:
            return "open"
        verdict = self.desk.conclude(ticket)
        return "succeeded" if verdict is None else f"{verdict.reason} {verdict.cause}".strip()


@pytest.mark.parametrize(
    ("first", "second", "results"),
    [
        ("restart", "stop", ("stopped", "succeeded")),
        ("stop", "start", ("started", "succeeded")),
        ("stop", "restart", ("started", "succeeded")),
        ("restart", "start", ("succeeded", "succeeded")),
        ("stop", "stop", ("succeeded", "succeeded")),
    ],
)
def test_later_request_replaces_a_contrary_one(first, second, results):
    office = Office(daemon("web"), web=[SLOW])
    keys = office.ask(first, "web"), office.ask(second, "web")
    assert office.result(keys[1]) == "open"
    office.run(10 * SECOND)
    assert tuple(map(office.result, keys)) == results


def test_failure_counts_although_a_retry_succeeds_before_the_client_asks():
    office = Office(daemon("web", min_uptime=2 * SECOND), web=[GOOD, CRASHING, GOOD])
    key = office.ask("restart", "web")
    office.run(20 * SECOND)
    assert office.world.state("web").ready
    assert office.result(key) == "run"


def test_start_fails_if_the_process_that_was_there_before_exits_too_early():
    office = Office(daemon("web", min_uptime=2 * SECOND), web=[GOOD, CRASHING, GOOD])
    office.ask("restart", "web")
    office.run(SECOND // 2)
    assert office.world.state("web").confirm_at
    key = office.ask("start", "web")
    assert office.result(key) == "open"
    office.run(20 * SECOND)
    assert office.world.state("web").ready
    assert office.result(key) == "run"


@pytest.mark.parametrize("stops_after", [0, 2 * SECOND])
@pytest.mark.parametrize("first", ["start", "restart"])
@pytest.mark.parametrize("restarted", ["web", "db"])
def test_request_follows_the_restart_that_interrupts_it(first, restarted, stops_after):
    web = daemon("web", min_uptime=5 * SECOND, requires=("db",), start="manual")
    office = Office(daemon("db"), web, web=[Behaviour(stops_after=stops_after)])
    key = office.ask(first, "web")
    office.run(SECOND)
    later = office.ask("restart", restarted)
    office.run(4 * SECOND)
    assert office.result(key) == "open"
    office.run(10 * SECOND)
    assert (office.result(key), office.result(later)) == ("succeeded", "succeeded")


def test_start_follows_an_overlapping_restart():
    office = Office(daemon("web", min_uptime=5 * SECOND, overlap=True, start="manual"))
    key = office.ask("start", "web")
    office.run(SECOND)
    office.ask("restart", "web", kind="overlap")
    office.run(10 * SECOND)
    assert office.result(key) == "succeeded"


def test_request_ends_in_a_loop_of_restarts():
    office = Office(daemon("web", min_uptime=5 * SECOND), web=[SLOW])
    key = office.ask("restart", "web")
    for _ in range(MAX_RESTARTS + 1):
        office.run(5 * SECOND)
        office.ask("restart", "web")
    assert office.result(key) == "interrupted"


@pytest.mark.parametrize(("failures", "result"), [(2, "succeeded"), (MAX_RETRIES + 1, "run")])
def test_retry_without_a_delay_may_succeed(failures, result):
    slow_failure = Behaviour(lives=40 * SECOND, status=3 << 8)
    attempts = [*[slow_failure] * failures, Behaviour(lives=SECOND)]
    office = Office(daemon("task", kind="oneshot", start="manual"), task=attempts)
    key = office.ask("start", "task")
    office.run(200 * SECOND)
    assert office.result(key) == result


def test_start_fails_if_a_daemon_gives_up_before_the_others_are_ready():
    daemons = daemon("a", restart="never"), daemon("b", min_uptime=5 * SECOND)
    office = Office(*daemons, a=[GOOD, CRASHING])
    key = office.ask("restart", "a", "b")
    office.run(2 * SECOND)
    assert office.result(key) == "run"


def test_indirect_requirement_fails_a_start_and_a_wait():
    office = Office(
        daemon("db", restart="never"),
        daemon("api", requires=("db",)),
        daemon("web", requires=("api",)),
        db=[BROKEN],
    )
    key = office.ask("start", "web")
    office.run(SECOND)
    assert office.result(key) == "dependency db"
    supervisor = office.world.supervisor
    given_up = milestones.find_given_up(supervisor.spec, supervisor.master, supervisor.states)
    assert given_up == {"api": "db", "web": "db"}


def test_wait_goes_on_while_a_requirement_is_retried():
    office = Office(daemon("db"), daemon("web", requires=("db",)), db=[BROKEN])
    supervisor = office.world.supervisor
    assert not milestones.find_given_up(supervisor.spec, supervisor.master, supervisor.states)


def test_wait_goes_on_while_a_required_mount_is_missing():
    text = "[daemon:web]\ncommand = web\nrequires = mount:/data\n"
    office = Office(*load_text(f"[lowsuper]\nedition = 2\n{text}").daemons)
    supervisor = office.world.supervisor
    assert supervisor.master.order.blocked == {"web"}
    assert not milestones.find_given_up(supervisor.spec, supervisor.master, supervisor.states)


def test_old_instance_has_neither_exited_nor_stopped():
    office = Office(daemon("web", overlap=True, restart="never"), web=[GOOD, BROKEN])
    key = office.ask("restart", "web", kind="overlap")
    office.run(SECOND)
    supervisor = office.world.supervisor
    assert office.result(key) == "trial"
    assert not milestones.is_gone(supervisor.master, "web", supervisor.states)
    assert not milestones.has_exited("web", supervisor.states, None, 1)


def test_start_follows_the_process_that_a_restart_has_begun_beside_its_own():
    office = Office(daemon("web", overlap=True, min_uptime=2 * SECOND))
    office.ask("stop", "web")
    office.run(5 * SECOND)
    key = office.ask("start", "web")
    office.run(SECOND)
    office.ask("restart", "web", kind="overlap")
    office.run(30 * SECOND)
    assert office.result(key) == "succeeded"


@pytest.mark.parametrize(("own", "later", "result"), [(0, 3, "succeeded"), (3, 0, "run")])
@pytest.mark.parametrize("later_lasts", [SECOND, 100 * SECOND])
@pytest.mark.parametrize("is_in_progress", [False, True])
def test_start_of_a_job_is_judged_by_its_own_run(is_in_progress, own, later, later_lasts, result):
    spec = load_text("[daemon:job]\ncommand = job\nat = 0 3 * * *\noverlap = true\n")
    own_run = Behaviour(lives=10 * SECOND, status=own << 8)
    later_run = Behaviour(lives=later_lasts, status=later << 8)
    office = Office(*spec.daemons, job=[own_run, later_run])
    if is_in_progress:
        office.world.ask(StartTriggered(("job",)))
        office.run(SECOND)
    key = office.ask("start", "job")
    office.world.ask(StartTriggered(("job",)))
    office.run(5 * SECOND)
    assert office.world.state("job").run == 2
    assert office.result(key) == "open"
    office.run(10 * SECOND)
    assert office.result(key) == result


def test_start_keeps_to_a_run_in_progress_that_fails_just_as_the_next_begins():
    spec = load_text("[daemon:job]\ncommand = job\nat = 0 3 * * *\noverlap = true\n")
    office = Office(*spec.daemons, job=[CRASHING, Behaviour(lives=SECOND)])
    office.world.ask(StartTriggered(("job",)))
    office.run(STEP)
    key = office.ask("start", "job")
    office.world.ask(StartTriggered(("job",)))
    office.world.run(SECOND)  # nothing is judged meanwhile
    office.run(5 * SECOND)
    assert office.result(key) == "run"


def test_start_of_a_job_does_not_fail_because_a_later_run_is_blocked():
    job = "[daemon:job]\ncommand = job\nat = 0 3 * * *\noverlap = true\nrequires = db\n"
    spec = load_text(f"[daemon:db]\ncommand = db\n{job}")
    office = Office(*spec.daemons, job=[Behaviour(lives=10 * SECOND), GOOD])
    key = office.ask("start", "job")
    office.run(SECOND)
    office.world.ask(StartTriggered(("job",)))
    office.run(SECOND)
    office.ask("stop", "db")
    office.run(5 * SECOND)
    assert office.world.state("job~1").pid
    assert office.result(key) == "open"
    office.run(5 * SECOND)
    assert office.result(key) == "succeeded"


OVERLAPPING_JOB = "[daemon:job]\ncommand = job\nat = 0 3 * * *\noverlap = true\n"


def run_for(seconds, status=0):
    return Behaviour(lives=seconds * SECOND, status=status << 8)


def run_with_triggers(office, names, seconds):
    """Let these jobs be due every two seconds."""
    for _ in range(seconds // 2):
        office.run(2 * SECOND)
        office.world.ask(StartTriggered(names))


@pytest.mark.parametrize(("own", "later", "result"), [(0, 3, "succeeded"), (3, 0, "trial")])
@pytest.mark.parametrize("later_lasts", [1, 5, 100])
@pytest.mark.parametrize("is_in_progress", [False, True])
def test_rolling_restart_of_a_job_is_judged_by_its_own_run(
    is_in_progress, own, later, later_lasts, result
):
    earlier = [run_for(100)] if is_in_progress else []
    runs = [*earlier, run_for(9, own), run_for(later_lasts, later)]
    office = Office(*load_text(OVERLAPPING_JOB).daemons, job=runs)
    if is_in_progress:
        office.world.ask(StartTriggered(("job",)))
        office.run(SECOND)
    key = office.ask("rolling-restart", "job", kind="deploy")
    run_with_triggers(office, ("job",), 8)
    assert office.world.state("job").run >= len(earlier) + 4  # the schedule goes on
    assert office.result(key) == "open"
    office.run(2 * SECOND)
    assert office.result(key) == result
    assert not office.world.supervisor.master.deployment.is_active


@pytest.mark.parametrize(("own", "later", "result"), [(0, 3, "succeeded"), (3, 0, "trial")])
def test_rolling_restart_runs_the_replicas_of_a_job_in_turn(own, later, result):
    spec = load_text(f"{OVERLAPPING_JOB}replicas = 2\n")
    first, second = (each.name for each in spec.daemons)
    scripts = {first: [run_for(9, own), run_for(1, later)], second: [run_for(9)]}
    office = Office(*spec.daemons, **scripts)
    key = office.ask("rolling-restart", first, second, kind="deploy")
    run_with_triggers(office, (first,), 8)
    assert office.world.state(second).run == 0
    run_with_triggers(office, (first,), 12)
    assert office.world.state(second).run == (0 if own else 1)
    assert office.result(key) == result


def test_rolling_restart_of_a_service_does_not_wait_for_the_later_runs_of_a_job():
    spec = load_text(f"{OVERLAPPING_JOB}[daemon:web]\ncommand = web\noverlap = true\n")
    office = Office(*spec.daemons, job=[run_for(5)])
    key = office.ask("rolling-restart", "job", "web", kind="deploy")
    run_with_triggers(office, ("job",), 30)
    assert office.result(key) == "succeeded"


def test_rolling_restart_of_a_job_does_not_fail_because_a_later_run_is_blocked():
    spec = load_text(f"[daemon:db]\ncommand = db\n{OVERLAPPING_JOB}requires = db\n")
    office = Office(*spec.daemons, daemon("web"), job=[run_for(9), GOOD])
    key = office.ask("rolling-restart", "job", "web", kind="deploy")
    run_with_triggers(office, ("job",), 2)
    office.ask("stop", "db")
    run_with_triggers(office, ("job",), 4)
    assert office.result(key) == "open"
    office.run(15 * SECOND)
    assert office.result(key) == "succeeded"


def test_stop_ends_the_rolling_restart_of_an_overlapped_run():
    office = Office(*load_text(OVERLAPPING_JOB).daemons, job=[run_for(9)])
    key = office.ask("rolling-restart", "job", kind="deploy")
    run_with_triggers(office, ("job",), 4)
    office.ask("stop", "job")
    office.run(10 * SECOND)
    assert office.result(key) == "stopped"
    assert not office.world.supervisor.master.deployment.is_active


@pytest.mark.parametrize(("command", "kind"), [("start", "start"), ("restart", "overlap")])
@pytest.mark.parametrize(("own", "other", "result"), [(0, 3, "succeeded"), (3, 0, "run")])
def test_start_of_a_job_is_not_judged_by_a_rolling_restart(command, kind, own, other, result):
    replaced = [run_for(100)] if command == "restart" else []
    runs = [run_for(9, other), *replaced, run_for(12, own), run_for(5, other)]
    office = Office(*load_text(OVERLAPPING_JOB).daemons, job=runs)
    office.ask("rolling-restart", "job", kind="deploy")
    run_with_triggers(office, ("job",), 2)
    office.run(SECOND)
    key = office.ask(command, "job", kind=kind)
    run_with_triggers(office, ("job",), 10)
    assert office.result(key) == "open"
    run_with_triggers(office, ("job",), 4)
    assert office.result(key) == result


@pytest.mark.parametrize(
    ("command", "kind", "own", "later", "result"),
    [("rolling-restart", "deploy", 0, 3, "succeeded"), ("restart", "restart", 3, 0, "run")],
)
def test_run_of_a_job_decides_although_the_next_begins_at_once(command, kind, own, later, result):
    office = Office(*load_text(OVERLAPPING_JOB).daemons, job=[run_for(3, own), run_for(3, later)])
    key = office.ask(command, "job", kind=kind)
    office.run(2 * SECOND)
    office.world.run(2 * SECOND)  # without a judgement, as within one turn of the loop
    office.world.ask(StartTriggered(("job",)))
    office.run(5 * SECOND)
    assert office.result(key) == result


def test_failed_rolling_restart_of_a_job_can_be_reset_while_runs_overlap():
    office = Office(*load_text(OVERLAPPING_JOB).daemons, job=[run_for(5, 3), run_for(100)])
    office.ask("rolling-restart", "job", kind="deploy")
    run_with_triggers(office, ("job",), 8)
    assert office.world.supervisor.master.deployment.outcomes
    office.world.steer("reset-failed", ("job",))
    office.run(SECOND)
    assert not office.world.supervisor.master.deployment.outcomes


@pytest.mark.parametrize("edit", ["true\nenv = A=1", "false"])
@pytest.mark.parametrize(("own", "later", "result"), [(0, 3, "succeeded"), (3, 0, "trial")])
def test_apply_leaves_the_rolling_restart_of_a_job_with_its_run(own, later, result, edit):
    office = Office(*load_text(OVERLAPPING_JOB).daemons, job=[run_for(9, own), run_for(3, later)])
    key = office.ask("rolling-restart", "job", kind="deploy")
    run_with_triggers(office, ("job",), 4)
    office.world.apply(config(*load_text(OVERLAPPING_JOB.replace("true", edit)).daemons))
    run_with_triggers(office, ("job",), 4)
    assert office.result(key) == "open"
    office.run(2 * SECOND)
    assert office.result(key) == result


@pytest.mark.parametrize(("command", "result"), [("new", "open"), ("newer", "reconfigured")])
def test_only_other_settings_replace_a_deployment(command, result):
    def version(text):
        return config(daemon("web", min_uptime=SECOND).replace(command=Command(text, (text,))))

    office = Office(*version("old").daemons, web=[SLOW])
    office.world.next_spec = version("new")
    office.world.ask(ControlCommand("apply"))
    office.run(SECOND)
    key = office.desk.open({"web": Goal("deploy", 1)}, is_apply=True)
    office.desk.on_loaded(version(command))
    assert office.result(key) == result


@pytest.mark.parametrize(("replicas", "result"), [(True, "succeeded"), (False, "stopped")])
def test_rollout_succeeds_without_a_stopped_daemon_only_if_a_replica_remains(replicas, result):
    names = ("web-1", "web-2")
    daemons = [daemon(name, min_uptime=SECOND) for name in names]
    if replicas:
        daemons = [x.replace(replica=n, groups=("web",)) for n, x in enumerate(daemons, 1)]
    office = Office(*daemons)
    key = office.ask("rolling-restart", *names, kind="deploy")
    office.ask("stop", "web-2")
    office.run(10 * SECOND)
    assert office.result(key) == result


@pytest.mark.parametrize(
    ("keys", "attempts", "result"),
    [
        ({"min_uptime": 60 * SECOND}, [GOOD], "succeeded"),
        ({}, [BROKEN, GOOD], "run"),
        ({"max_restarts": (3, 60 * SECOND)}, [BROKEN, GOOD], "succeeded"),
    ],
)
def test_launch_ignores_min_uptime_and_waits_only_for_granted_retries(keys, attempts, result):
    office = Office(daemon("web", start="manual", **keys), web=attempts)
    key = office.ask("start", "web", kind="launch")
    office.run(20 * SECOND)
    assert office.result(key) == result


def test_ticket_survives_a_reexec():
    office = Office(daemon("web", min_uptime=2 * SECOND), web=[GOOD, CRASHING, GOOD])
    key = office.ask("restart", "web")
    office.run(STEP)
    saved = json.loads(json.dumps(office.desk.save_state()))
    office.world.run(20 * SECOND)
    office.desk = VerdictDesk(None, office.world.supervisor)
    office.desk.resume(saved)
    office.run(STEP)
    assert office.result(key) == "run"


def test_stop_fails_if_a_process_may_remain():
    office = Office(daemon("db", has_refused_pidfile=True), daemon("web"), web=[SLOW])
    refused, stuck = office.ask("stop", "db"), office.ask("stop", "web")
    office.desk.on_abandoned("web")
    office.run(5 * SECOND)
    assert (office.result(refused), office.result(stuck)) == ("refused", "stuck")


def test_old_tickets_keep_their_answer_but_no_goals():
    office = Office(daemon("db", restart="never"), daemon("web"), db=[BROKEN])
    failed, succeeded = office.ask("start", "db", "web"), office.ask("start", "web")
    office.run(SECOND)
    for _ in range(FRESH_TICKETS):
        office.ask("start", "web")
    assert not any(each.pending or each.reached for each in office.desk.tickets.save()[:2])
    assert (office.result(failed), office.result(succeeded)) == ("run", "succeeded")


def test_only_tickets_without_a_client_are_discarded():
    tickets = Tickets()
    for number in range(MAX_TICKETS + 1):
        tickets.add(str(number), Ticket({}), awaited={"0"})
    assert tickets.get("0") is not None
    assert tickets.get("1") is None


@pytest.mark.parametrize(("delay", "outcome"), [(SECOND, "done"), (None, "failed")])
def test_oneshot_fails_if_its_leftovers_need_sigkill(delay, outcome):
    task = Behaviour(lives=SECOND, leaves=1, leaves_stop_after=delay)
    office = Office(daemon("task", kind="oneshot", stop_timeout=5 * SECOND), task=[task])
    assert office.world.state("task") == Finished(1, outcome, 0)
    assert bool(office.world.supervisor.master.failed_oneshots) == (outcome == "failed")


def test_batch_fails_if_a_task_could_not_run():
    office = Office(
        daemon("db", start="manual"),
        daemon("task", kind="oneshot", requires=("db",)),
        options={"exit_when_done": True},
    )
    assert office.world.code == 1


def test_a_deferred_reload_does_not_get_the_answer_of_an_apply_that_goes_first():
    operator = Operator()
    for step in ("boot web: pre_start='sleep 20' (1s)", "reload (1s)", "apply tool (5s)"):
        operator.play(step)
    assert [each.answer for each in operator.requests] == ["", SUCCEEDED]
    operator.play("wait")
    assert [each.answer for each in operator.requests] == [SUCCEEDED, SUCCEEDED]


def test_an_apply_that_is_deferred_with_a_reload_still_restarts_a_smart_daemon():
    operator = Operator()
    operator.play("boot master: exec-as-user='sleep 5'; db: pidfile=/db.pid")
    for step in ("sighup (2s)", "apply db: v2 (0s)", "sighup"):
        operator.play(step)
    (request,) = operator.requests
    assert request.answer == SUCCEEDED
    assert [each.spec.command.argv[-1] for each in request.runs] == ["v2"]


def test_an_apply_that_reads_the_files_twice_reports_all_its_changes():
    operator = Operator()
    operator.play("boot master: exec-as-user='sleep 5'; db: pidfile=/db.pid; web")
    for step in ("sighup (2s)", "apply db: v2; web: v2 (0s)", "sighup"):
        operator.play(step)
    response = json.loads(operator.requests[0].response)
    assert {*response["changes"]["changed"]} == {*response["names"]} == {"db", "web"}


def test_an_apply_that_is_deferred_with_a_reload_still_stops_a_removed_smart_daemon():
    operator = Operator()
    operator.play("boot master: exec-as-user='sleep 5'; db: pidfile=/db.pid; web")
    for step in ("sighup (2s)", "apply -db (0s)", "sighup"):
        operator.play(step)
    assert operator.requests[0].answer == SUCCEEDED
    assert [each.spec.name for each in operator.list_running()] == ["web"]


def test_a_deferred_reload_alone_leaves_a_removed_smart_daemon_running():
    operator = Operator()
    operator.play("boot master: exec-as-user='sleep 5'; db: pidfile=/db.pid; web")
    for step in ("sighup (2s)", "reload -db (0s)", "sighup"):
        operator.play(step)
    assert {each.spec.name for each in operator.list_running()} == {"db", "web"}


def test_an_apply_fails_if_a_hook_undoes_the_reload_that_has_stood_in_for_it():
    operator = Operator()
    operator.play("boot master: exec-as-user='sleep 5'; old; web")
    for step in ("sighup (2s)", "apply -old; master: exec-as-user='false' (0s)", "sighup"):
        operator.play(step)
    assert {each.spec.name for each in operator.list_running()} == {"old", "web"}
    assert operator.requests[0].answer not in ("", SUCCEEDED)
