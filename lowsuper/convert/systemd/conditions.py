"""Converts the conditions, assertions and required mounts of a unit; see systemd.unit(5)."""

from __future__ import annotations

import os
import re
from collections.abc import Callable

from lowsuper.convert import harm
from lowsuper.linux.paths.safepath import canonical_path
lazy from lowsuper.convert.systemd.unit import Unit

_TESTS: dict[str, tuple[str, Callable[[str], bool]]] = {  # the operator of test(1), and its meaning
    "PathExists": ("-e", os.path.exists),
    "PathIsDirectory": ("-d", os.path.isdir),
    "PathIsSymbolicLink": ("-L", os.path.islink),
    "FileNotEmpty": ("-s", lambda path: os.path.isfile(path) and os.path.getsize(path) > 0),
    "FileIsExecutable": ("-x", lambda path: os.access(path, os.X_OK)),
}
_IN_MEMORY = ("/run/", "/var/run/")
_CONDITION = re.compile(r"(!?)(/[\w@+=:,./-]*)", re.ASCII)


def apply(unit: Unit, *, has_pidfile: bool, uses_template: bool) -> None:
    """Test paths in `pre_start` commands, and wait for mounts with `requires`.

    The options describe the daemon's command, for the advice on a condition that is not met.
    """
    # Without a shell, as with expand_command, the command needs one of its own.
    form = (
        """/bin/sh -c '{} || exit 99; exec "$@"' sh""" if uses_template else "{} || exit 99; exec"
    )
    # A start command that leaves no pidfile has failed, whatever its exit status.
    first = "run it in the foreground without pidfile, " if has_pidfile else ""
    remedy = (
        f"to skip it and stay healthy (a start or apply of it still fails), {first}remove that "
        "pre_start test, add 99 to no_restart_codes and success_codes, and write "
        f"command = {form} PROGRAM"
    )
    for name in _TESTS:
        for kind in ("Condition", "Assert"):
            for value in unit.values(kind + name):
                _convert_test(unit, kind, name, value, remedy)
    for path in unit.words("RequiresMountsFor"):
        point = canonical_path(path)
        while not os.path.ismount(point):
            point = os.path.dirname(point)
        if not os.path.exists(path) or not _CONDITION.fullmatch(point):
            holds_data = not path.startswith(_IN_MEMORY)
            reason = harm.MOUNT_NOT_FOUND if holds_data else "ignored, as the path does not exist"
            unit.daemon.comment_on("RequiresMountsFor", path, reason)
        elif point != "/":
            unit.daemon.set("requires", f"mount:{point}")


def _convert_test(unit: Unit, kind: str, name: str, value: str, remedy: str) -> None:
    """Add a test. In `remedy`, {} stands for the same test in shell syntax."""
    condition = _CONDITION.fullmatch(unit.expand(value))
    if condition is None:
        unit.daemon.comment_on(kind + name, value, "not checked; test this in a pre_start command")
        return
    operator, is_true = _TESTS[name]
    negation, path = condition.groups()
    location = unit.daemon.config.location
    # A privileged command cannot use an environment file that belongs to another user.
    files = [unit.expand(each).removeprefix("-") for each in unit.values("EnvironmentFile")]
    prefix = "" if any(os.path.exists(each) and os.stat(each).st_uid for each in files) else "+"
    unit.daemon.config.location = location
    test = unit.find_program("test")
    operator = f"! {operator}" if negation else operator
    unit.daemon.set("pre_start", f"{prefix}{test} {operator} {path}")
    if not prefix:
        unit.daemon.comment_on(kind + name, value, "tested with the daemon's privileges")
    if kind == "Condition" and is_true(path) == bool(negation):
        reason = "currently not met; the daemon fails to start instead of being skipped"
        advice = remedy.format(f"[ {operator} PATH ]")
        unit.daemon.comment_on(kind + name, value, f"{reason}; {advice}")
