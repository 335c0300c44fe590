"""Refuse a command with a bare pipeline, which has the exit status of its last program.

`dump | gzip` reports a failed backup as a success. In `db | tee`, the stop signal ends tee, and
SIGPIPE then kills the server before it saves its data.
"""

from __future__ import annotations

from collections.abc import Container, Iterator

from lowsuper.config.paths import find_origin
from lowsuper.core.spec.command import has_pipeline
from lowsuper.core.spec.lifecycle import LIFECYCLE_KEYS, expand_mode_of, parse_lifecycle_command
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import ConfigOrigin

_REASON = "a pipe hides the failure of every program but the last"
_ADVICE = "write bash -o pipefail -c '...', or sh -c '...' if only the last one counts"
_SERVER_REASON = "a pipe hides a server's crash, and at a stop it can kill the server too early"
_SERVER_ADVICE = f"use the log key for its output; otherwise {_ADVICE}"


def find_pipes(spec: MasterSpec, lines: Container[tuple[str, int]]) -> list[ConfigProblem]:
    """Return an error for each command with a pipeline that is set on one of these lines."""
    problems: list[ConfigProblem] = []
    for daemon in spec.daemons:
        problems += _check_daemon(daemon)
    for text in filter(_hides_failure, spec.on_failure):
        problems.append(_refuse(find_origin(spec, ("on-failure",), text), "", _REASON, _ADVICE))
    return [each for each in problems if each.origin.place in lines]


def _check_daemon(daemon: DaemonSpec) -> Iterator[ConfigProblem]:
    # A template is split without a shell, so its pipe is an ordinary argument.
    if not daemon.expand_command and has_pipeline(daemon.command.text):
        origin = daemon.origin.of_key("command", daemon.command.text)
        if daemon.kind == "oneshot":
            yield _refuse(origin, daemon.name, _REASON, _ADVICE)
        else:
            yield _refuse(origin, daemon.name, _SERVER_REASON, _SERVER_ADVICE)
    for key in LIFECYCLE_KEYS:
        if expand_mode_of(daemon, key):
            continue
        for text in filter(_hides_failure, getattr(daemon, key)):
            yield _refuse(daemon.origin.of_key(key, text), daemon.name, _REASON, _ADVICE)


def _hides_failure(text: str) -> bool:
    """Return whether a lifecycle command has a pipeline, although its exit status counts."""
    line = parse_lifecycle_command(text)
    return not line.may_fail and has_pipeline(line.command.text)


def _refuse(origin: ConfigOrigin, daemon: str, reason: str, advice: str) -> ConfigProblem:
    return ConfigProblem(origin, reason, daemon, advice, is_error=False, spares_boot=True)
