"""Feed events to the master's state machine, without daemons."""

from __future__ import annotations

from lowsuper.core import master
from lowsuper.core.daemon import Backoff, Down, Stopping, Up
from lowsuper.core.events import (
    Boot,
    ConfigApplied,
    ConfigReloaded,
    ControlCommand,
    DaemonDown,
    StartOutcome,
)
from lowsuper.core.master import (
    RUNNING,
    MasterState,
)
from lowsuper.core.reload.changes import Removal, Replacement
from lowsuper.core.spec.hook import Exec, Hook
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin
from tests.support.pure.actions import acts

ORIGIN = ConfigOrigin("f.ini", 1, "", "")
UP = Up(run=1, since=0, spawns=1, pid=77)
BACKOFF = Backoff(run=1, spawns=1, until=9)
HUP, INT, QUIT, USR1, TERM = 1, 2, 3, 10, 15


def daemon(name, **fields):
    return DaemonSpec(name, Command(name, (name,)), ORIGIN, **fields)


def config(*daemons, **fields):
    return MasterSpec("m", daemons=daemons, **fields)


def hook(phase, text="true", action=None, **fields):
    action = action or Exec(Command(text, (text,)))
    return Hook(phase, action, ConfigOrigin("f.ini", 1, f"exec-{phase}", text), **fields)


def applied(added, removed, changed, waits=()):
    """Return the event for a plan in which no daemon waits for a dependency."""
    methods = {"add": added, "stop-first": changed}
    plan = tuple(Replacement(name, method) for method, names in methods.items() for name in names)
    return ConfigApplied(plan, tuple(map(Removal, removed)), waits, added)


def going(then="down"):
    """A daemon that is stopping."""
    return Stopping(run=1, since=0, deadline=0, started_at=0, spawns=1, pid=7, then=then)


SMART = daemon("s", pidfile="/s")


class Play:
    """A master machine and the states of its daemons, as a test sets them."""

    def __init__(self, spec, **states):
        self.spec, self.now, self.state = spec, 0, MasterState()
        self.daemons = {each.name: Down() for each in spec.daemons} | states

    def step(self, event):
        self.state, actions = master.step(self.spec, self.state, event, self.daemons, self.now)
        return list(actions)

    def boot(self):
        """Start everything; every daemon comes up."""
        self.step(Boot())
        self.settle(*(each.name for each in self.spec.daemons))
        assert self.state.phase == RUNNING
        return self

    def settle(self, *names, ok=True):
        done = []
        for name in names:
            self.daemons[name] = UP if ok else BACKOFF
            done += self.step(StartOutcome(name, ok, first=True))
        return done

    def down(self, *names, **fields):
        done = []
        for name in names:
            self.daemons[name] = Down(1)
            done += self.step(DaemonDown(name, **fields))
        return done

    def load(self, spec):
        """Bring in a new configuration as the shell does."""
        self.spec = spec
        self.daemons = {each.name: self.daemons.get(each.name, Down()) for each in spec.daemons} | {
            name: state for name, state in self.daemons.items() if state != Down()
        }
        return self.step(ConfigReloaded())


def ask(play, verb, *names):
    return acts(play.step(ControlCommand(verb, names)))
