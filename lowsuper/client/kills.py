"""Notice the processes that a test tells to exit, for `lowsuper_isolate`.

/proc shows nothing if a daemon, like Redis, handles the signal and sleeps before it exits. This is
the only place in which lowsuper patches the standard library. The alternative, an audit hook, also
runs for each call of `id`, which nearly doubles the time of code such as `copy.deepcopy`.
"""

from __future__ import annotations

import os
import sys
from functools import cache, update_wrapper
from operator import index
from types import ModuleType

from lowsuper.client.crashes import STOP_SIGNALS

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable


class _Recorder:
    """Stands in for a built-in function. Unlike a function, it does not bind as a method."""

    __name__: str

    def __init__(self, send: Callable[[int, int], None], pids: set[int]) -> None:
        update_wrapper(self, send)
        self._send = send
        self._pids = pids

    def __call__(self, *args: int) -> None:
        """Accept any arguments, or an autospec of `os` would take the pid for `self`."""
        __tracebackhide__ = True
        self._send(*args)
        pid, signal = args
        if signal in STOP_SIGNALS:
            self._pids.add(abs(index(pid)))

    def __reduce__(self) -> str:
        """Let pickle and copy refer to the function by its name."""
        return self.__name__


@cache  # modules keep what they import, so the functions cannot be restored
def track_kills() -> set[int]:
    """Return a set that receives each pid to which `os.kill` or `os.killpg` sends a stop signal."""
    pids: set[int] = set()
    recorders = {id(each): _Recorder(each, pids) for each in (os.kill, os.killpg)}
    # Besides `os`, an earlier plugin may have imported the functions.
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            names = ModuleType.__getattribute__(module, "__dict__")  # `vars` loads a lazy module
            for name, value in list(names.items()):
                if id(value) in recorders:
                    names[name] = recorders[id(value)]
    return pids
