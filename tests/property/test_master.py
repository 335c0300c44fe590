"""The master starts, replaces and stops daemons in order for any sequence of events."""

from __future__ import annotations

import json
from typing import get_args

from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from lowsuper.core import events, master
from lowsuper.core.base.serialize import find_classes, from_plain, to_plain
from lowsuper.core.daemon import Backoff, Down, Finished, Starting, Stopping, Up
from lowsuper.core.events import (
    AnnounceReady,
    Boot,
    Broadcast,
    CancelLoad,
    ConfigApplied,
    ConfigRejected,
    ConfigReloaded,
    ConfigRestored,
    ControlCommand,
    ControlDaemonExited,
    DaemonDown,
    DaemonFinished,
    Dispatch,
    DropPrivileges,
    ExitMaster,
    FifoCommand,
    HookFileTouched,
    HookFinished,
    Kill,
    KillHook,
    LoadConfig,
    Log,
    LordChanged,
    Reload,
    ReloadFileTouched,
    RemoveDaemon,
    Restart,
    RestoreConfig,
    RunHook,
    SignalReceived,
    Start,
    StartOutcome,
    Stop,
    StopIfRunning,
    Terminate,
)
from lowsuper.core.master import (
    BOOTING,
    ENDED,
    RELOADING,
    RUNNING,
    STOPPING,
    MasterState,
    dependencies,
    step,
)
from lowsuper.core.master.deploy.plan import make_plan
from lowsuper.core.master.states import Ordering, Reloading
from lowsuper.core.reload.changes import compare
from lowsuper.core.reload.succession import resources_of
from lowsuper.core.report.log_events import ShutdownStarted
from lowsuper.core.spec.hook import Exec, Exit, Hook, Print
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin, ProbeSpec
from lowsuper.master.reexec import resume
from tests.support.effort import times

ORIGIN = ConfigOrigin("f", 1, "", "")
NAMES = "abcd"
SMART = "bd"
PHASES = ("asap", "as-root", "as-user", "as-user-atexit", "touch")
COMMAND = Command("h", ("h",))
SIGNALS = st.sampled_from([1, 1, 1, 10, 12])
STOPS = st.sampled_from([SignalReceived(15), SignalReceived(2), FifoCommand("q"), FifoCommand("Q")])


def build_spec(names, hooks, kinds=("after", "requires"), legion=9, ports="1234", **fields):
    daemons = tuple(
        DaemonSpec(
            name,
            Command(name, (name,)),
            ORIGIN,
            **({key: tuple(names[:1])} if index > 1 and (key := kinds[index % 2]) else {}),
            pidfile=f"/{name}" if name in SMART else None,
            ready=ProbeSpec("tcp", ports[index]),
            legion="l" if index >= legion else None,
        )
        for index, name in enumerate(names)
    )
    return MasterSpec("m", daemons=daemons, hooks=tuple(hooks), **fields)


def build_hook(phase, action, number):
    return Hook(phase, action, ORIGIN.replace(line=number), path="/f" if phase == "touch" else "")


DEEDS = st.sampled_from([*[Exec(COMMAND)] * 5, Exec(COMMAND, safe=True), Print("x"), Exit(3)])
HOOKS = st.builds(build_hook, st.sampled_from(PHASES), DEEDS, st.integers(1, 3))
SPECS = st.builds(
    build_spec,
    st.lists(st.sampled_from(NAMES), unique=True),
    st.lists(HOOKS, max_size=3, unique=True),
    kinds=st.sampled_from([("after", "requires"), ("wants", "requires"), ("", "")]),
    legion=st.sampled_from([9, 9, 0, 1, 2]),
    ports=st.permutations("1234"),
    user=st.sampled_from([None, "www"]),
    die_on_term=st.booleans(),
    exit_on_reload=st.sampled_from([False, False, False, True]),
)
CLASSES = find_classes(resume.MODULES)
UP = Up(run=1, since=0, spawns=1, pid=7)
UNREADY = UP.replace(pid=77, ready=False, first_attempt=True)
STARTING_RUN = Starting(run=1, since=0, spawns=1)
STOPPING_RUN = Stopping(run=1, since=0, deadline=0, started_at=0, spawns=1, pid=7, then="down")
VERBS = ("start", "stop", "restart", "try-restart", "reset-failed")
STATES = st.sampled_from([Down(), Finished(1, "failed", 256), STARTING_RUN, UP, STOPPING_RUN])
TASKS = st.sampled_from(["pidfiles", "drop", "pidfiles2", "start", "drain", "started", "finish"])
NAMED = st.lists(st.sampled_from(NAMES)).map(tuple)
MASTERS = st.builds(
    MasterState,
    phase=st.sampled_from([BOOTING, RUNNING, RELOADING, STOPPING, ENDED]),
    tasks=st.lists(TASKS, max_size=4).map(tuple),
    hook=st.none() | HOOKS,
    touch_hooks=st.lists(HOOKS, max_size=2).map(tuple),
    active_count=st.integers(0, 4),
    pending_starts=st.integers(0, 4),
    dropped=st.booleans(),
    reload=st.builds(Reloading, loading=st.booleans(), forced=st.booleans(), pending=st.booleans()),
    stop_requested=st.booleans(),
    forced_stop=st.booleans(),
    code=st.sampled_from([0, 1, 125]),
    manually_stopped=NAMED,
    order=st.builds(Ordering, restarting=NAMED.map(frozenset)),
    lord_of=st.sampled_from([(), ("l",)]),
)
EVENTS = st.one_of(
    st.sampled_from([Boot(), ReloadFileTouched("/"), ConfigReloaded(), ConfigRejected()]),
    st.builds(SignalReceived, st.integers(1, 64)),
    st.builds(FifoCommand, st.characters(max_codepoint=255)),
    st.builds(HookFinished, st.sampled_from([0, 9, 256, -1])),
    st.builds(HookFileTouched, HOOKS),
    st.builds(StartOutcome, st.sampled_from(NAMES), st.booleans(), st.booleans()),
    st.builds(DaemonDown, st.sampled_from(NAMES), st.booleans()),
    st.builds(ControlDaemonExited, st.sampled_from(NAMES), st.integers(0, 65535)),
    st.builds(DaemonFinished, st.sampled_from(NAMES), st.booleans(), st.none() | st.just(256)),
    st.builds(ControlCommand, st.sampled_from([*VERBS, "reload", "shutdown", "kill"]), NAMED),
    st.builds(LordChanged, st.just("l"), st.booleans(), st.just("why")),
)


@given(SPECS, MASTERS, EVENTS, st.dictionaries(st.sampled_from(NAMES), STATES))
@settings(max_examples=times(500), deadline=None)
def test_step_is_total_and_deterministic(spec, state, event, daemons):
    if isinstance(event, HookFinished) and state.hook is None:
        return
    first = step(spec, state, event, daemons, 5)
    assert first == step(spec, state, event, daemons, 5)
    after, actions = first
    assert isinstance(after, MasterState)
    assert all(isinstance(action, get_args(events.MasterAction)) for action in actions)
    assert from_plain(json.loads(json.dumps(to_plain(after))), CLASSES) == after
    if isinstance(event, Boot) or {"start", "started"} & set(state.tasks):
        return  # none of these events occurs during shutdown
    if state.phase in (STOPPING, ENDED):
        assert not [a for a in actions if isinstance(a, Dispatch | LoadConfig)]


class MasterMachine(RuleBasedStateMachine):
    """A master and daemons that are each down, coming up, up, or going down."""

    @initialize(spec=SPECS)
    def begin(self, spec):
        self.spec, self.next_spec, self.now = spec, spec, 0
        self.state = MasterState()
        self.daemons = dict.fromkeys((d.name for d in spec.daemons), Down())
        self.specs = {d.name: d for d in spec.daemons}  # the spec of each daemon's last start
        self.runs = {}  # as each was really started
        self.left = []  # smart daemons whose release has not been reported yet
        self.first = set()  # whose first attempt is not settled
        self.held = set()  # daemons stopped by a client
        self.unwanted = set()  # a client has requested a stop or restart
        self.again = set()  # stopping daemons that will be restarted
        self.touched = set()  # a queued touch hook still runs if an apply removes it
        self.hook = None
        self.code = None
        self.lord = False
        self.stopped = self.dropped = False
        self.announced = 0
        self.trace = []
        self.send(Boot())

    def send(self, event):
        daemons = dict(self.daemons)
        self.trace.append((self.spec, event, daemons, self.now))
        self.state, actions = step(self.spec, self.state, event, daemons, self.now)
        for action in actions:
            self.perform(action)
        self.stopped = self.stopped or self.state.phase in (STOPPING, ENDED)
        if self.is_restoring:
            self.is_restoring = False
            self.install(self.previous)
            self.send(ConfigRestored())
        while self.left:
            name = self.left.pop(0)
            if name in self.first:
                self.first.discard(name)
                self.send(StartOutcome(name, ok=False, first=True))
            self.send(DaemonDown(name))

    def perform(self, action):  # noqa: C901
        assert self.code is None, "after the end"
        match action:
            case Dispatch(name=name, event=Start()) if isinstance(
                self.daemons[name], Down | Finished
            ):
                assert not self.stopped, "started while it stops"
                assert name not in self.held, "started what somebody has stopped"
                assert name not in self.find_barred(), "started without the lordship"
                assert self.hook is None or self.hook.phase == "touch", "started before its hook"
                self.daemons[name] = STARTING_RUN.replace(first_attempt=True)
                self.first.add(name)
                self.take_place(name)
            case Dispatch(name=name, event=Start()):
                assert isinstance(self.daemons[name], Stopping), "started beside itself"
                assert name not in self.find_barred(), "comes back without the lordship"
                if self.daemons[name].then == "down":
                    self.again.add(name)
                self.specs[name] = self.wanted[name]
            case Dispatch(name=name, event=StopIfRunning()):
                assert name in SMART
                assert name in self.find_barred() | self.unwanted
                assert isinstance(self.daemons[name], Down | Finished)
                if self.leftover:
                    self.runs[name] = self.wanted[name]
                    self.daemons[name] = STOPPING_RUN
                else:
                    self.daemons[name] = Down(1)
                    self.left.append(name)
                self.leftover = not self.leftover
            case Broadcast(event=Stop() | Reload() | Kill() as event):
                for name in self.daemons:
                    self.report_exit(name, event)
            case Dispatch(name=name, event=Stop() | Reload() | Terminate() as event):
                later = [
                    each.name
                    for each in self.spec.daemons
                    if name in (*each.requires, *each.after) and self.stopped
                ]
                gone = all(isinstance(self.daemons[each], Down | Finished) for each in later)
                assert gone, "ended before those that come after it"
                self.report_exit(name, event)
            case Dispatch(name=name, event=Restart()):
                assert isinstance(self.daemons[name], Up | Starting | Stopping | Backoff)
                if isinstance(self.daemons[name], Stopping) and self.daemons[name].then == "down":
                    self.again.add(name)
            case RemoveDaemon(name=name):
                del self.specs[name]
                self.runs.pop(name, None)
                assert isinstance(self.daemons.pop(name), Down | Finished)
                assert name not in {daemon.name for daemon in self.spec.daemons}
            case RunHook(hook=hook):
                assert self.hook is None, "two hooks at once"
                if hook.phase == "as-user-atexit":
                    assert self.stopped or self.reloaded
                else:
                    assert hook in self.spec.hooks or hook in self.touched
                    assert not self.stopped
                assert hook.phase != "touch" or self.state.phase == RUNNING
                if hook.phase.startswith("as-user") and self.spec.user and not self.reloaded:
                    assert self.dropped, "the user's hook as root"
                self.hook = hook
            case KillHook():
                assert self.hook is not None
            case LoadConfig():
                assert not self.stopped
                assert not self.loading, "two at once"
                self.loading = action
            case RestoreConfig():
                self.is_restoring = True
            case CancelLoad():
                assert self.loading
                self.loading = None
            case DropPrivileges():
                assert not self.dropped
                self.dropped = True
            case AnnounceReady():
                self.announced += 1
            case Log(event=ShutdownStarted(count=count, smart=smart)):
                self.stopped = True  # also stops anything that started just before
                assert count >= 0
                assert smart >= 0
                alive = [n for n, s in self.daemons.items() if not isinstance(s, Down | Finished)]
                assert count + smart == len(alive)
            case ExitMaster():
                assert self.stopped
                assert self.hook is None
                assert all(isinstance(state, Down | Finished) for state in self.daemons.values())
                self.code = action.code
            case _:
                pass

    loading = None
    reloaded = leftover = is_restoring = False

    @property
    def wanted(self):
        return {daemon.name: daemon for daemon in self.spec.daemons}

    def take_place(self, name):
        """Start a daemon; any predecessor in the same place must have exited."""
        had = resources_of(self.runs[name], str) if name in self.runs else set()
        self.specs[name] = self.runs[name] = self.wanted[name]
        new = resources_of(self.wanted[name], str) - had
        for other, state in self.daemons.items():
            if other != name and not isinstance(state, Down | Finished):
                stays = resources_of(self.wanted[other], str) if other in self.wanted else set()
                left = resources_of(self.runs[other], str) - stays
                assert not left & new, "started beside whom it replaces"

    def find_barred(self):
        return {d.name for d in self.spec.daemons if d.legion is not None and not self.lord}

    def report_exit(self, name, event):
        state = self.daemons[name]
        self.again.discard(name)
        then = "reloaded" if isinstance(event, Reload) else "down"
        stays = name in SMART and name not in self.in_legion
        if isinstance(state, Up) and stays and not isinstance(event, Terminate):
            self.daemons[name] = Down(1)
            self.left.append(name)
        elif isinstance(state, Finished):
            self.daemons[name] = Down(1)
        elif not isinstance(state, Down):
            self.daemons[name] = STOPPING_RUN.replace(then=then)
            # A daemon that is stopped before it is up counts as failed.

    @property
    def in_legion(self):
        return {daemon.name for daemon in self.spec.daemons if daemon.legion is not None}

    def install(self, spec):
        """Make a configuration the active one; return the earlier specs of its daemons."""
        self.spec = spec
        self.held &= {daemon.name for daemon in spec.daemons}
        placed = {d.name: self.daemons.get(d.name, Down()) for d in spec.daemons}
        self.daemons = placed | {
            name: state for name, state in self.daemons.items() if name not in placed
        }
        there = {name: self.specs[name] for name in self.specs if name in self.daemons}
        self.specs = {name: self.specs.get(name) or self.wanted[name] for name in self.daemons}
        return there

    @precondition(lambda self: self.loading)
    @rule()
    def end_reading(self):
        applies, self.loading = self.loading.incremental, None
        if self.next_spec is None:
            self.send(ConfigRejected())
            return
        self.previous, self.reloaded = self.spec, True
        there = self.install(self.next_spec)
        differ = compare(self.previous, there, self.spec)
        differ = make_plan(differ, self.previous, there, self.spec, self.state, self.daemons, str)
        if applies:
            self.unwanted.update(differ.restarted)
            self.send(
                ConfigApplied(differ.replacements, differ.removals, differ.waits, differ.added)
            )
        else:
            self.send(ConfigReloaded(differ.waits))

    @precondition(lambda self: self.code is None)
    @rule(signal=SIGNALS)
    def signal(self, signal):
        self.send(SignalReceived(signal))

    @precondition(lambda self: self.code is None)
    @rule()
    def apply(self):
        self.send(ControlCommand("apply", ()))

    @precondition(lambda self: self.code is None)
    @rule(command=st.sampled_from("rRslLpP07x"))
    def fifo(self, command):
        self.send(FifoCommand(command))

    @precondition(lambda self: self.code is None)
    @rule(event=STOPS, really=st.integers(0, 7))
    def stop(self, event, really):
        if really == 0:
            self.send(event)

    @precondition(lambda self: self.code is None and self.in_legion)
    @rule()
    def change_lord(self):
        self.lord = not self.lord
        self.send(LordChanged("l", self.lord, "why"))

    @rule(spec=st.none() | SPECS)
    def edit(self, spec):
        self.next_spec = spec

    @precondition(lambda self: self.hook is not None)
    @rule(status=st.sampled_from([0, 0, 0, 0, 0, 0, 256, -1]))
    def end_hook(self, status):
        self.hook = None
        self.send(HookFinished(status))

    @rule(data=st.data())
    def touch(self, data):
        hooks = [hook for hook in self.spec.hooks if hook.phase == "touch"]
        if hooks and self.code is None:
            hook = data.draw(st.sampled_from(hooks))
            self.touched.add(hook)
            self.send(HookFileTouched(hook))

    @precondition(lambda self: any(isinstance(s, Starting) for s in self.daemons.values()))
    @rule()
    def settle_all(self):
        for name in [name for name, s in self.daemons.items() if isinstance(s, Starting | Backoff)]:
            if isinstance(self.daemons[name], Starting | Backoff):
                self.come_up(name)

    @rule(data=st.data())
    def run_unready(self, data):
        """Let a daemon run without becoming ready, possibly forever."""
        coming = [name for name in self.first if isinstance(self.daemons[name], Starting)]
        if coming:
            self.daemons[data.draw(st.sampled_from(sorted(coming)))] = UNREADY

    def come_up(self, name, *, ok=True):
        self.daemons[name] = UP if ok else Backoff(run=1, spawns=1, until=9)
        first = name in self.first
        self.first.discard(name)
        if ok or first:
            self.send(StartOutcome(name, ok, first))

    @precondition(lambda self: any(isinstance(s, Stopping) for s in self.daemons.values()))
    @rule()
    def all_go_down(self):
        for name in [name for name, s in self.daemons.items() if isinstance(s, Stopping)]:
            if isinstance(self.daemons.get(name), Stopping):
                self.end(name)

    def end(self, name, *, abandoned=False):
        if name in self.first:
            self.first.discard(name)
            self.send(StartOutcome(name, ok=False, first=True))
        if name in self.again:
            self.again.discard(name)
            self.daemons[name] = STARTING_RUN.replace(run=2)
            self.take_place(name)
            return
        self.daemons[name] = Down(1)
        self.send(DaemonDown(name, abandoned and self.stopped))

    @precondition(lambda self: self.code is None and not self.stopped)
    @rule(verb=st.sampled_from(VERBS), names=st.lists(st.sampled_from(NAMES), min_size=1))
    def steer(self, verb, names):
        known = {daemon.name for daemon in self.spec.daemons}
        named = tuple(name for name in dict.fromkeys(names) if name in known)
        if verb in ("stop", "restart", "try-restart"):
            self.unwanted.update(
                named, dependencies.with_dependents(self.spec, self.state, {*named}, self.daemons)
            )
        if verb == "stop":
            self.held |= set(named)
        elif verb == "restart":
            self.held -= set(named)
            there = [n for n in named if not isinstance(self.daemons[n], Down | Finished)]
            self.held -= set(
                dependencies.with_dependencies(self.spec, [n for n in named if n not in there])
            )
        elif verb == "start":
            self.held -= set(dependencies.with_dependencies(self.spec, named))
        self.send(ControlCommand(verb, tuple(names)))

    @rule(data=st.data(), failed=st.booleans())
    def conclude(self, data, failed):
        """Make one daemon fail permanently or finish successfully."""
        ups = [name for name, s in self.daemons.items() if isinstance(s, Up | Backoff)]
        if ups and self.code is None:
            name = data.draw(st.sampled_from(ups))
            first = name in self.first
            self.first.discard(name)
            self.daemons[name] = Finished(1, "failed" if failed else "exited", 256)
            if first:
                self.send(StartOutcome(name, not failed, first=True))
            self.send(DaemonFinished(name, failed, 256))

    @rule(data=st.data(), ok=st.booleans())
    def settle(self, data, ok):
        coming = [
            name
            for name, s in self.daemons.items()
            if isinstance(s, Starting | Backoff) or s == UNREADY
        ]
        if coming:
            self.come_up(data.draw(st.sampled_from(coming)), ok=ok)

    @rule(data=st.data(), abandoned=st.sampled_from([False, False, True]))
    def go_down(self, data, abandoned):
        going = [name for name, state in self.daemons.items() if isinstance(state, Stopping)]
        if going:
            self.end(data.draw(st.sampled_from(going)), abandoned=abandoned)

    @rule(data=st.data(), status=st.sampled_from([0, 256, 9]), really=st.integers(0, 7))
    def control_ends(self, data, status, really):
        up = really == 0 and [name for name, state in self.daemons.items() if state == UP]
        if up:
            name = data.draw(st.sampled_from(up))
            self.daemons[name] = Down(1)
            self.send(ControlDaemonExited(name, status))
            self.send(DaemonDown(name))

    @invariant()
    def books_are_right(self):
        if hasattr(self, "state"):
            alive = sum(not isinstance(state, Down | Finished) for state in self.daemons.values())
            assert self.state.active_count == alive
            assert self.state.hook == self.hook
            assert self.announced <= 1

    @invariant()
    def nothing_is_forgotten(self):
        """With no operation pending, the master either has all daemons up or has exited."""
        if not hasattr(self, "state") or self.hook is not None:
            return
        kinds = {type(state) for state in self.daemons.values()}
        if kinds & {Starting, Stopping, Backoff} or UNREADY in self.daemons.values():
            return
        if self.state.phase == STOPPING:
            assert Up in kinds, "it waits for nothing"
        elif self.state.phase != ENDED:
            assert self.state.phase == RUNNING, self.state
            over = {name for name, state in self.daemons.items() if isinstance(state, Finished)}
            # A daemon stopped along with a required dependency starts again with it.
            absent = set(
                dependencies.with_dependents(
                    self.spec, self.state, over | self.held | self.find_barred(), self.daemons
                )
            )
            wanted = {daemon.name for daemon in self.spec.daemons} - absent
            up = {name for name, s in self.daemons.items() if isinstance(s, Up)}
            assert wanted <= up
            assert not self.held & up

    def teardown(self):
        if hasattr(self, "trace"):
            state = MasterState()
            for spec, event, daemons, now in self.trace:
                state, _ = master.step(spec, state, event, daemons, now)
            assert state == self.state


@given(SPECS, st.lists(SPECS, min_size=1, max_size=3), st.booleans(), st.randoms())
@settings(max_examples=times(100), deadline=None)
def test_successor_starts_after_its_predecessor_exits(spec, others, lord, source):
    """`take_place` holds the assertion; daemons stop and start in any order after a change."""
    machine = MasterMachine()
    machine.begin(without_hooks(spec))
    if lord and machine.in_legion:
        machine.change_lord()
    for other in others:
        move_on(machine, source, source.choice([9, 2]))
        machine.next_spec = without_hooks(other)
        source.choice([machine.apply, machine.apply, lambda: machine.signal(1)])()
    move_on(machine, source, 99)
    machine.books_are_right()
    machine.nothing_is_forgotten()


def without_hooks(spec):
    return spec.replace(hooks=(), exit_on_reload=False)


def move_on(machine, source, most):
    """Complete the given number of pending starts and stops."""
    for _ in range(most):
        moving = [n for n, s in machine.daemons.items() if isinstance(s, Starting | Stopping)]
        if not moving:
            break
        name = source.choice(moving)
        if isinstance(machine.daemons[name], Stopping):
            machine.end(name)
        else:
            machine.come_up(name)


TestMasterMachine = MasterMachine.TestCase
# Every run uses the same scenarios; `SEED=random` explores others.
TestMasterMachine.settings = settings(
    max_examples=times(150),
    stateful_step_count=60,
    database=None,
    deadline=None,
)
