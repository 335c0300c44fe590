"""Feed events to the master's state machine, without daemons."""

from __future__ import annotations

from lowsuper.core import master
from lowsuper.core.daemon import Backoff, Down, Up
from lowsuper.core.events import (
    Boot,
    ConfigReloaded,
    DaemonDown,
    StartOutcome,
)
from lowsuper.core.master import (
    RUNNING,
    MasterState,
)
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import Command, ConfigOrigin

ORIGIN = ConfigOrigin("f.ini", 1, "", "")
UP = Up(1, 0, 1, 77)


def daemon(name, **fields):
    return DaemonSpec(name, Command(name, (name,)), ORIGIN, **fields)


def config(*daemons, **fields):
    return MasterSpec("m", daemons=daemons, **fields)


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
            self.daemons[name] = UP if ok else Backoff(1, 1, 9)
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
