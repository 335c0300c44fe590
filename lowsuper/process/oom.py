"""Protects the boot master from the OOM killer, without passing that on to its programs.

The helpers inherit the master's score. Every other program resets it while it still has
CAP_SYS_RESOURCE, which also makes that value its minimum; see proc_pid_oom_score_adj(5).
"""

from __future__ import annotations

from contextlib import suppress

from lowsuper.linux import proc

PATH = "/proc/self/oom_score_adj"
PROTECTED = -900

original: int | None = None
"""The score that programs get, or None if this process has not changed its own."""


def protect() -> None:
    """Lower the score of this process, if it is permitted to."""
    global original  # noqa: PLW0603  # describes the process itself
    with suppress(OSError):  # in a container
        score = int(proc.read_file(PATH))
        if score > PROTECTED:
            _write(PROTECTED)
            original = score


def restore() -> None:
    """Undo `protect` in a forked child."""
    if original is not None:
        _write(original)


def add_setting(settings: tuple[tuple[str, int], ...]) -> tuple[tuple[str, int], ...]:
    """Return the settings of a program's plan with the original score, unless they have one."""
    if original is None or any(name == "oom_score" for name, _ in settings):
        return settings
    return ("oom_score", original), *settings


def _write(score: int) -> None:
    with open(PATH, "w", encoding="ascii") as file:
        file.write(str(score))
