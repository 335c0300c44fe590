"""Notice the processes that a test tells to exit, for `lowsuper_isolate`.

/proc shows nothing if a daemon, like Redis, handles the signal and sleeps before it exits. This is
the only place in which lowsuper patches the standard library. An audit hook is the last resort: it
also runs for each call of `id`, which nearly doubles the time of code such as `copy.deepcopy`.
"""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable
from functools import cache, update_wrapper
from operator import index
from types import BuiltinFunctionType
lazy from typing import Any

from lowsuper.client.crashes import STOP_SIGNALS

_pids: set[int] = set()


def _record(pid: int, signal: int) -> None:
    if signal in STOP_SIGNALS:
        _pids.add(abs(index(pid)))


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("os.kill", "os.killpg"):
        _record(*arguments)


class _Recorder:
    """Stands in for a built-in function. Unlike a function, it does not bind as a method."""

    __name__: str

    def __init__(self, send: Callable[[int, int], None]) -> None:
        update_wrapper(self, send)
        self._send = send

    def __call__(self, *args: int) -> None:
        """Accept any arguments, or an autospec of `os` would take the pid for `self`."""
        __tracebackhide__ = True
        self._send(*args)
        _record(*args)

    def __get__(self, instance: object, owner: type | None = None) -> _Recorder:
        """Let `inspect.isroutine` accept it."""
        return self

    def __reduce__(self) -> str:
        """Let pickle and copy refer to the function by its name."""
        return self.__name__


@cache  # modules keep what they import, so the functions cannot be restored
def wrap_kills() -> bool:
    """Replace `os.kill` and `os.killpg` wherever they are imported; return whether that worked."""
    holders = gc.get_referrers(os.kill, os.killpg)
    # Only a module's names can be replaced. coverage.py has a copy of os outside of sys.modules.
    are_modules = all(type(each) is dict and "__spec__" in each for each in holders)
    are_complete = any(each is vars(os) for each in holders)  # not after `gc.freeze`
    are_original = type(os.kill) is type(os.killpg) is BuiltinFunctionType
    if not (are_modules and are_complete and are_original):
        return False
    recorders = {id(each): _Recorder(each) for each in (os.kill, os.killpg)}
    for names in holders:
        names.update({k: recorders[id(v)] for k, v in list(names.items()) if id(v) in recorders})
    return True


@cache  # an audit hook cannot be removed
def track_kills() -> set[int]:
    """Return a set that receives each pid to which `os.kill` or `os.killpg` sends a stop signal."""
    if not wrap_kills():
        sys.addaudithook(_audit)
    return _pids
