"""Find daemon settings that are valid but cannot do what they seem to do. Performs no I/O."""

from __future__ import annotations

from os.path import normpath

from lowsuper.check.problems import join_path
from lowsuper.core.base.units import format_duration
from lowsuper.core.spec.lifecycle import RELOAD_COMMAND, STOP_COMMAND
from lowsuper.core.spec.patterns import select, split_pattern
from lowsuper.core.spec.values import ConfigProblem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.check.problems import SystemFacts
    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

    Finding = tuple[str, str, str, str]  # key, value, reason, advice

UNKNOWN_DIRECTORY = "/(working directory)"  # keeps relative paths apart from absolute ones


def effect_warnings(spec: MasterSpec, facts: SystemFacts) -> Iterator[ConfigProblem]:
    """Yield a warning for each daemon setting that can have no effect."""
    for daemon in spec.daemons:
        findings = (
            *_check_oneshot(daemon),
            *_check_restart_policy(daemon),
            *_check_touch(daemon, spec.chdir or "", facts),
            *_check_watch(daemon, spec.chdir or "", facts),
        )
        for key, value, reason, advice in findings:
            origin = daemon.origin.of_key(key, value)
            yield ConfigProblem(origin, reason, daemon.name, advice, is_error=False)


def _check_oneshot(daemon: DaemonSpec) -> Iterator[Finding]:
    if daemon.kind != "oneshot":
        return
    reason = "has no effect once the oneshot has completed"
    for text in daemon.stop_command[:1]:
        advice = "to undo its work at shutdown, use hook-as-user-atexit"
        yield STOP_COMMAND, text, reason, advice
    for text in daemon.reload_command[:1]:
        yield RELOAD_COMMAND, text, reason, "use lowsuper start to run it again"


def _check_restart_policy(daemon: DaemonSpec) -> Iterator[Finding]:
    throttle = format_duration(daemon.max_throttle) if daemon.max_throttle else ""
    if daemon.restart == "never":
        for key in ("backoff", "max_restarts", "max_throttle", "quick_restart"):
            if getattr(daemon, key):
                yield key, "", "has no effect with restart = never", "remove it"
        return
    if throttle and daemon.backoff is not None:
        yield "max_throttle", throttle, "has no effect with backoff", "write backoff = MIN..MAX"
    if daemon.on_give_up != "stop" and daemon.max_restarts is None and not daemon.control:
        reason = "has no effect, because the daemon is restarted without limit"
        yield "on_give_up", daemon.on_give_up, reason, "add max_restarts or restart = never"


def _check_touch(daemon: DaemonSpec, directory: str, facts: SystemFacts) -> Iterator[Finding]:
    for value in daemon.touch:
        path = join_path(directory, value)
        if facts.is_directory(path):
            reason = "edits to the files in a directory are not detected"
            yield "touch", value, reason, f"use watch = {value.rstrip('/')}/**"
        elif not set(value).isdisjoint("*?[") and not facts.exists(path):
            yield "touch", value, "patterns are not expanded", f"use watch = {value}"


def _check_watch(daemon: DaemonSpec, directory: str, facts: SystemFacts) -> Iterator[Finding]:
    if daemon.watch_ignore and not daemon.watch:
        yield "watch_ignore", daemon.watch_ignore[0], "ignored without watch", "remove it"
    for value in daemon.watch:
        root = join_path(directory, split_pattern(value)[0])
        if _is_list(value) and not facts.exists(join_path(directory, value)):
            yield "watch", value, "lists are not supported", "repeat watch for each pattern"
        elif not facts.exists(root):
            advice = "a relative pattern starts at the master's working directory"
            yield "watch", value, f"{root} does not exist yet", advice
        logs = (
            each.path for each in (daemon.log, daemon.log_stderr) if each and each.kind == "file"
        )
        for path in filter(None, (daemon.pidfile, *logs)):
            if _is_watched(path, value, daemon, directory):
                reason = f"includes {path}, so the daemon restarts continually"
                yield "watch", value, reason, f"add watch_ignore = {path.rpartition('/')[2]}"


def _is_list(pattern: str) -> bool:
    """Return whether a pattern seems to be several, in the syntax of `touch` or `requires`."""
    return ";" in pattern or sum("*" in word for word in pattern.split()) > 1


def _is_watched(path: str, pattern: str, daemon: DaemonSpec, directory: str) -> bool:
    def locate(each: str) -> str:
        return normpath(join_path(UNKNOWN_DIRECTORY, join_path(directory, each)))

    root, top = select(pattern, daemon.watch_ignore, locate)
    if not f"{locate(path)}/".startswith(f"{root.rstrip('/')}/"):
        return False
    selection = top
    for name in filter(None, locate(path)[len(root) :].split("/")):
        if (entered := selection.enter(name)) is None:
            return False
        selection = entered
    return selection.has_file
