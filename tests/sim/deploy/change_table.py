"""The rows of the tables of changes, and the rules that hold in each of them.

A row boots the daemon `d` beside a bystander, brings it into a state, and edits the file. Its steps
have the notation of `scenario.py`, and a failure shows each with its log.
"""

from __future__ import annotations

import shlex
from itertools import product
from typing import NamedTuple

from lowsuper.core.base.errors import ConfigError
from lowsuper.core.daemon import Up
from lowsuper.core.master.conditions import is_inactive, is_serving
from lowsuper.core.reload.changes import find_changed_fields
from lowsuper.core.report.log_events import HealthCheckFailed
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.model import POLICY_FIELDS, is_scheduled, is_smoke_test, starts_with_master
from tests.sim.clients import SUCCEEDED, Operator

PATIENCE = 60  # seconds for an answer; a run takes 20, and the longest start 8
CHECKED = "health=http://127.0.0.1:80/ health_every=30 health_fails=1"
PROBED = f"{CHECKED} ready=exec:probe"
TASK = "--exit=20"

SERVICE_STATES = {
    "running": (),
    "starting": ("install {d} --ready=8", "restart {d} (3s)"),
    "just started": ("restart {d} (1.5s)",),
    "restarting": ("restart {d} (0.5s)",),
    "on trial": ("rolling-restart d (2s)",),
    "stopping": ("stop d (0.5s)",),
    "stopped": ("stop d (5s)",),
    "retrying": ("install {d} --crash=0.5", "crash {d} (0.7s)", "install {d}"),
    "failed": ("apply d: restart=never (2s)", "crash {d} (2s)"),
    "after a failed apply": ("apply d: v0 --crash=0.5 (15s)",),
}
TASK_STATES = {
    "running": ("{run} (2s)",),
    "done": ("{run} (25s)",),
    "failed": ("{run} (10s)", "crash d (0.5s)"),  # a retry then gets 30 seconds
    "stopped": ("stop d (5s)",),
}


class Kind(NamedTuple):
    """A kind of daemon: its keys, its states, and the steps that follow the boot."""

    keys: str
    states: dict[str, tuple[str, ...]] = SERVICE_STATES
    setup: tuple[str, ...] = ()
    run: str = ""  # the step that runs a task


KINDS = {
    "plain": Kind(PROBED),
    "smart": Kind(f"{PROBED} pidfile=/d.pid"),
    "adopted": Kind(f"{PROBED} pidfile=/d.pid", setup=("boot (8s)",)),
    "replicas": Kind(f"{PROBED} replicas=2 listen=:80"),
    "overlap": Kind(f"{PROBED} overlap=true listen=:80"),
    "on demand": Kind(
        f"{PROBED} start=on-demand listen=:80",
        SERVICE_STATES | {"idle": ("exit d (2s)",)},
        setup=("trigger d (8s)",),
    ),
    "legion": Kind(
        f"{PROBED} legion=l", SERVICE_STATES | {"standby": ("depose (5s)",)}, setup=("elect (8s)",)
    ),
    "oneshot": Kind(f"{TASK} type=oneshot", TASK_STATES, ("wait (20s)",), "start d"),
    "manual oneshot": Kind(
        f"{TASK} type=oneshot start=manual", TASK_STATES | {"idle": ()}, run="start d"
    ),
    "job": Kind(f"{TASK} every=1h", TASK_STATES | {"idle": ()}, run="trigger d"),
}

# The edits of a row follow each other after two seconds.
EDITS = {
    "changed in place": ("d: stopsignal=INT",),
    "changed with a restart": ("d: nice=3",),
    "broken": ("d: v2 --crash=0.5",),
    "renamed": ("-d; e: command=d v1 {keys}",),
    "removed": ("-d",),
    "change undone": ("d: nice=3", "d: nice="),
    "breakage undone": ("d: v2 --crash=0.5", "d: v1 {arguments}"),
    "removal undone": ("-d", "d: v1 {keys}"),
}
VERBS = ("apply", "reload", "sighup")
WAYS = tuple((verb, has_reexec) for verb in VERBS for has_reexec in (False, True))

# A key gets the first of these values that is valid and changes the daemon.
VALUES = (
    *("21s", "3", "other", "true", "false", "l", "/other", "A=1", "all", "never", "exit"),
    *("exec:true", "compose", "manual", "oneshot", "simple", "default", "none", "ipc", "1M", "50%"),
    *("A: 1", "a:/other", "/other:/other", "0 3 * * *", "UTC", ":81", "81:81", "10.0.0.1 other"),
    *("8:0 rbps=1", "oci:/image"),
)
# The further keys with which it is tried, if it is not valid alone.
CONTEXTS = (
    *("", "watch=*.py", "ns_pid=true", "log=/d.log", "log=/d.log log_maxsize=1M", "image=oci:/i"),
    *("namespaces=uts", "network=n", "envfile=/env", "at=@daily every=", "notify_access=all"),
    *("exponential_backoff=true", "expand_command=words", "watchdog=1h", "release=/r"),
)


class Row(NamedTuple):
    """A daemon in a state, and the edits that reach it by one of the WAYS."""

    kind: str
    state: str
    edits: tuple[str, ...]
    way: tuple[str, bool]
    context: str = ""

    def list_setup(self):
        kind = KINDS[self.kind]
        first = "d-1" if "replicas" in kind.keys else "d"
        steps = (each.format(d=first, run=kind.run) for each in kind.states[self.state])
        return [f"boot {_describe_file(self.kind, self.context)} (8s)", *kind.setup, *steps]

    def list_changes(self):
        keys = KINDS[self.kind].keys
        arguments = TASK if TASK in keys else ""
        verb, _ = self.way
        edits = (each.format(keys=keys, arguments=arguments).strip() for each in self.edits)
        return [f"{verb} {each} (2s)" for each in edits]


def _describe_file(kind, context):
    return f"other: {CHECKED.replace(':80', ':90')}; d: v1 {KINDS[kind].keys} {context}".strip()


def find_setting(key):
    """Return a valid edit of a key, and the context that it needs; or None."""
    values = [each for each in VALUES if _is_parsed(key, each)]
    edits = [f"d: {shlex.quote(f'{key.names[0]}={each}')}" for each in values]
    for context, kind, edit in product(CONTEXTS, ("plain", "smart", "on demand", "oneshot"), edits):
        if _has_effect(key, kind, edit, context):
            return edit, context
    return None


def _has_effect(key, kind, edit, context):
    operator = Operator()
    try:
        files = operator.edit(_describe_file(kind, context)), operator.edit(edit)
    except ConfigError:
        return False
    before, after = ([getattr(x, key.field) for x in each.daemons] for each in files)
    return before != after


def _is_parsed(key, value):
    try:
        key.parse(value)
    except ValueError:
        return False
    return True


def list_state_rows(kind):
    """Cross the states of a kind of daemon with the edits and the ways."""
    states = KINDS[kind].states
    return [Row(kind, x, edits, way) for x in states for edits in EDITS.values() for way in WAYS]


def list_key_rows(key):
    """Change a key of each running kind that accepts it. The kinds take turns at the ways."""
    setting = find_setting(key)
    assert setting, "add a value for this key to VALUES, or a key that it needs to CONTEXTS"
    edit, context = setting
    kinds = [each for each in KINDS if _has_effect(key, each, edit, context)]
    turns = enumerate(kinds, sum(key.names[0].encode()))
    return [Row(kind, "running", (edit,), WAYS[n % len(WAYS)], context) for n, kind in turns]


def find_faults(row):
    """Play a row, and return the rules that it breaks, with its steps and their log."""
    play = Play(row)
    if any(each.control and each.kind == "oneshot" for each in play.file.values()):
        return ""  # its end is that of the master
    checks = play.check_answers, play.check_result, play.check_runs, play.check_health
    faults = [fault for check in checks for fault in check()]
    return "\n  ".join(("; ".join(faults), *play.log)) if faults else ""


class Play:
    """A row that has been played until everything has settled."""

    def __init__(self, row):
        self.row, self.operator, self.log = row, Operator(), []
        self.verb, has_reexec = row.way
        for step in row.list_setup():
            self._play(step)
        self.began = self.operator.host.time
        self.earlier = self.operator.list_running()
        self.known = len(self.operator.runs)
        self.old_file = index_of(self.operator.master.spec_now).by_name
        for step in row.list_changes():
            self._play(step)
            while has_reexec and self._play("reexec (0s)") == "busy":
                assert self.log.count(self.log[-1]) < PATIENCE, "the master stays busy"
                self._play("wait (1s)")
        self._play(f"wait ({PATIENCE}s)")
        self.supervisor = self.operator.master.supervisor
        self.file = index_of(self.operator.master.next_spec).by_name

    def _play(self, step):
        seen = self.operator.play(step)
        self.log.append(f"{step} -> {seen[:300]}")
        return seen

    def _is_broken(self):
        return "crash" in self.row.edits[0] or self.row.state == "after a failed apply"

    def check_answers(self):
        """Every request is answered."""
        for request in self.operator.requests:
            if not request.answer:
                yield f"{request.verb} has no answer"

    def check_result(self):
        """After a success, what runs equals the file. A failure leaves a problem."""
        request = None if self.verb == "sighup" else self.operator.requests[-1]
        problems = self._play("problems").split(", ")
        has_problem = any(each[0] not in "([" and each != "nothing" for each in problems)
        if request and request.answer not in ("", SUCCEEDED):
            if not has_problem:
                yield f"{request.verb} fails ({request.answer}) and leaves no problem"
            if request.name == "other":
                yield f"{request.verb} blames the bystander"
            return
        if self.verb == "apply" and request.answer:
            # It waits neither for the stop of a removed daemon nor for the run of a task.
            services = (x for x in request.runs if x.spec.kind != "oneshot")
            yield from self._compare([x for x in services if x.spec.name in self.file], "then")
        if has_problem and (self.verb != "apply" or self._is_broken()):
            return  # a reload does not wait for the starts, and a crash can follow a success
        yield from self._compare(self.operator.list_running(), "later")
        yield from self._find_missing()
        if self.supervisor.master.deployment.is_active:
            yield "the deployment does not end"

    def _compare(self, runs, moment):
        for run in runs:
            name = run.spec.name
            if run.spec.pidfile and (self.verb != "apply" or name not in self.file):
                continue  # a reload leaves it running, and another daemon can adopt it
            if name not in self.file:
                yield f"{name} still runs"
            elif fields := {*find_changed_fields(run.spec, self.file[name])} - {*POLICY_FIELDS}:
                yield f"{name} {moment} runs with another {min(fields)}"
            elif moment == "later" and not self.supervisor.table.is_current(name, name):
                yield f"the master has other settings for {name}"

    def _find_missing(self):
        master = self.supervisor.master
        for name, daemon in self.file.items():
            is_wanted = name not in master.manually_stopped and starts_with_master(daemon)
            is_wanted &= daemon.kind != "oneshot" and daemon.legion in (None, *master.lord_of)
            is_new = self.old_file.get(name) != daemon or self.row.state == "running"
            if is_wanted and is_new and is_inactive(self.supervisor.states[name]):
                yield f"{name} does not run"

    def check_runs(self):
        """No run is repeated or cut short, and `apply` replaces only what has changed."""
        started = self.operator.runs[self.known :]
        for run in (*self.earlier, *started):
            name = run.spec.name
            is_stopped = run.is_stopped and not is_smoke_test(run.spec)  # that ends by a stop
            if is_stopped and (self._must_finish(run) or self._is_untouched(run)):
                yield f"{name} is cut short"
        for name in {each.spec.name for each in started} if not self._is_broken() else ():
            count = sum(each.spec.name == name for each in started)
            if count > self._count_allowed_starts(name):
                yield f"{name} is started {count} times"

    def _must_finish(self, run):
        """Return whether a run is a task's. A reload stops a oneshot that needs a new process."""
        if run.spec.kind != "oneshot":
            return False
        new = self.file.get(run.spec.name, run.spec)
        if new.legion:
            return False  # only the lord may run it
        if self.verb == "apply" or (is_scheduled(run.spec) and new.requires == run.spec.requires):
            return True
        return len(self.row.edits) == 1 and self._is_current(run)

    def _is_current(self, run):
        daemon = self.file.get(run.spec.name)
        return bool(daemon) and {*find_changed_fields(run.spec, daemon)} <= {*POLICY_FIELDS}

    def _is_untouched(self, run):
        """Return whether `apply` has no reason to stop a process that was running."""
        name = run.spec.name
        is_steady = name == "other" or (self.row.state == "running" and len(self.row.edits) == 1)
        return self.verb == "apply" and is_steady and self._is_current(run)

    def _count_allowed_starts(self, name):
        daemon = self.file.get(name) or self.old_file[name]
        if daemon.kind == "oneshot" and not starts_with_master(daemon):
            stopped = sum(x.is_stopped for x in self.operator.runs if x.spec.name == name)
            return 0 if self.verb == "apply" else stopped  # a reload repeats what it has stopped
        if daemon.kind != "oneshot" and TASK in daemon.command.argv:
            return PATIENCE  # a task that has become a service
        is_pending = self.row.state in ("restarting", "on trial", "retrying", "failed")
        return len(self.row.edits) + is_pending

    def check_health(self):
        """Each daemon that serves is stopped once its health checks fail."""
        master = self.operator.master
        states = self.supervisor.states
        checked = (name for name in self.file if self.supervisor.specs[name].health)
        serving = {name: states[name].run for name in checked if is_serving(states[name])}
        master.notes.clear()
        master.fails_checks = True
        self._play("wait (95s)" if "health" in self.row.edits[0] else "wait (31s)")
        failed = {each.name for each in master.logged(HealthCheckFailed)}
        for name, run in serving.items():
            state = states.get(name)
            if name not in failed and type(state) is Up and state.run == run:
                yield f"{name} is no longer checked"
