"""The state of the master, its phases and its tasks."""

from __future__ import annotations

from lowsuper.core.hook import Hook
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.core.daemon import State
    from lowsuper.core.events import MasterAction
    from lowsuper.core.succession import Successions
    from lowsuper.core.units import Ns

    Daemons = Mapping[str, State]
    Actions = tuple[MasterAction, ...]
    Names = tuple[str, ...]

BOOTING, RUNNING, RELOADING, STOPPING, ENDED = (
    "booting",
    "running",
    "reloading",
    "stopping",
    "ended",
)

# Tasks, besides the hooks.
PIDFILES, DROP, PIDFILES2, START, DRAIN, STARTED, FINISH = (
    "pidfiles",
    "drop",
    "pidfiles2",
    "start",
    "drain",
    "started",
    "finish",
)

STOP, RELOAD, HALT = "stop", "reload", "halt"
"""How a daemon is told to end: the master stops; it reloads; somebody wants this one to end."""


class Master(Record):
    """The master's state."""

    wire_name = "Master"

    phase: str = BOOTING
    todo: tuple[str | Hook, ...] = ()
    hook: Hook | None = None  # the running one
    touched: tuple[Hook, ...] = ()  # touch hooks whose turn comes when there is nothing to do
    alive: int = 0  # daemons that were told to start and are not down again
    waiting: tuple[str, ...] = ()  # daemons to start when those they come after are ready
    unsettled: int = 0  # of them, those whose first attempt has no outcome yet
    since: Ns = 0  # when the phase began
    booted: bool = False  # all daemons have had their first start, and that was told
    dropped: bool = False  # privileges are gone for good
    loading: bool = False  # a reload was asked for; the files are being read
    brutal: bool = False  # that reload does not wait for anybody
    parting: tuple[Hook, ...] = ()  # hooks of the old configuration that come at its end
    again: bool = False  # another reload was asked for meanwhile
    again_brutal: bool = False  # and that one does not wait for anybody
    asked: bool = False  # somebody asked for the stop; else it stops for a reason of its own
    impatient: bool = False  # asked to stop a second time
    code: int = 0  # what the program will end with
    held: tuple[str, ...] = ()  # daemons that somebody stopped, until somebody starts them
    returning: tuple[str, ...] = ()  # daemons to be started again as soon as they are down
    successions: Successions = ()  # daemons that leave a place, and those that wait for their end
    due: tuple[str, ...] = ()  # daemons whose time has come, to be started when all others are
    begun: tuple[str, ...] = ()  # of `unsettled`, those started so: nobody waits for their end
    aside: tuple[tuple[str, str], ...] = ()  # daemons, and what was set aside of them: `overlap`
    cut_short: tuple[str, ...] = ()  # of such daemons, those whose run a reload ends
    repeated: tuple[str, ...] = ()  # daemons whose current run repeats one that a reload stopped
    survivors: tuple[str, ...] = ()  # processes that the last reload left running
    lordships: tuple[str, ...] = ()  # legions of which this node is the lord
    applies: bool = False  # changes are to be brought in as soon as that can be
    # Rate limits, by action: see `throttle`.
    buckets: tuple[tuple[str, Ns], ...] = ()  # when a full burst is allowed again
    delayed: tuple[tuple[str, Ns], ...] = ()  # when a delayed action may run
    # Watched files, until nothing more changes:
    changed: tuple[str, ...] = ()  # those of daemons
    reloads: str = ""  # one for whose sake all is to be reloaded
    stirred: Ns = 0  # when the first of them changed
    calm: Ns = 0  # when that counts, unless another one changes
    # Where daemons have an order:
    resting: tuple[str, ...] = ()  # they ended, and start again when those are ready they need
    coming: tuple[str, ...] = ()  # told to start, and the first attempt has no outcome yet
    ending: tuple[tuple[str, str], ...] = ()  # to be told to end when those after them are gone
    leaving: tuple[str, ...] = ()  # told to end, and not down yet
    blocked: tuple[str, ...] = ()  # of those that wait, whose requirement is not to be had now


if TYPE_CHECKING:
    Result = tuple[Master, Actions]
