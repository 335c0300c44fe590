"""The syntax of lifecycle commands such as `pre_start`: `[+][-]COMMAND`, as in systemd."""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.spec.command import parse_command
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.spec.values import Command, ExpandMode

PRE_START = "pre_start"
POST_STOP = "post_stop"
ON_FAILURE = "on_failure"
STOP_COMMAND = "stop_command"
RELOAD_COMMAND = "reload_command"
LIFECYCLE_KEYS = (PRE_START, RELOAD_COMMAND, STOP_COMMAND, POST_STOP, ON_FAILURE)


class LifecycleCommand(Record):
    """A command and the meaning of its prefixes."""

    command: Command
    privileged: bool  # "+": run with the master's user and without the daemon's sandbox
    may_fail: bool  # "-": a failure is logged and otherwise ignored


def parse_lifecycle_command(text: str) -> LifecycleCommand:
    """Parse a command with optional prefixes, or raise ValueError."""
    line = text.lstrip("+-")
    prefixes = text.removesuffix(line)
    if len(prefixes) > len(set(prefixes)):
        raise ValueError("repeated prefix; expected [+][-]COMMAND")
    if line.startswith(("@", "!/", "!!", ":/")):
        raise ValueError(f"unsupported prefix {line[0]}; expected [+][-]COMMAND")
    return LifecycleCommand(parse_command(line.lstrip()), "+" in prefixes, "-" in prefixes)


def expand_mode_of(daemon: DaemonSpec, key: str) -> ExpandMode:
    """Return how a daemon's lifecycle command is split as a template, or "" if it is none."""
    return "systemd" if daemon.expand_command == "systemd" and key != ON_FAILURE else ""
