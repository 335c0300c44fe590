"""Settings and states from which a test takes single steps of a daemon."""

from __future__ import annotations

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import AwaitingPidfile, Up
from lowsuper.core.spec.model import apply_defaults
from tests.support.pure.config_world import load_text

RUN = 3
PID = 77
BORN = 100 * SECOND
NOW = 104 * SECOND
FREQ = 10 * SECOND
LAUNCHING = AwaitingPidfile(
    RUN, since=BORN, deadline=BORN + FREQ, started_at=BORN, spawns=1, pid=PID
)
READY = Up(RUN, BORN, spawns=1, pid=PID)
UNREADY = READY.replace(ready=False)


def daemon(*keys):
    lines = ("[lowsuper]", "edition = 2", "[daemon:db]", "cmd = db", *keys)
    return apply_defaults(load_text("\n".join(lines))).daemons[0]


def smart(*keys):
    return daemon("pidfile = /db.pid", *keys)
