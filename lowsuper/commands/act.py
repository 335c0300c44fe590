"""Subcommands that change the state of daemons or of the master."""

from __future__ import annotations

from lowsuper.commands import screen
from lowsuper.commands.output import print_daemons, print_json
from lowsuper.commands.progress import ProgressLine, ShutdownReporter
from lowsuper.commands.subcommands import FAILED, UsageError, print_error

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from lowsuper.client import Client, Daemon
    from lowsuper.commands.subcommands import Invocation

MAX_INLINE_LENGTH = 50
"""Maximum combined length of an old and a new value that `diff` prints on one line."""

_STOPPED_STATES = frozenset(("stopped", "failed", "done", "scheduled", "listening"))
_INACTIVE_STATES = _STOPPED_STATES | {"backoff", "waiting"}


# Daemons


def start(call: Invocation) -> int:
    """Start daemons."""
    return _change_state(call, lambda master: master.start)


def restart(call: Invocation) -> int:
    """Restart daemons."""
    if call.has("rolling"):
        from functools import partial

        return _change_state(call, lambda master: partial(master.restart, rolling=True))
    return _change_state(call, lambda master: master.restart)


def try_restart(call: Invocation) -> int:
    """Restart daemons only if they are running."""
    return _change_state(call, lambda master: master.try_restart)


def stop(call: Invocation) -> int:
    """Stop daemons."""
    return _change_state(call, lambda master: master.stop)


def _change_state(call: Invocation, get_method: Callable[[Client], Callable[..., None]]) -> int:
    with call.connect() as master:
        with ProgressLine(call) as progress:
            wait = not call.has("no-block")
            get_method(master)(
                call.names, wait=wait, timeout=call.timeout, tell=progress.show_daemons
            )
        if not call.has("quiet"):
            print_daemons(call, master.status(call.names).values())
    return 0


def signal(call: Invocation) -> int:
    """Send a signal: `signal HUP web`, `signal web HUP`, `signal -HUP web`, `signal -s HUP web`."""
    signal_name, names = call.options.get("signal"), list(call.names)
    if signal_name is None:
        signal_name, names = _find_signal(names)
    if call.has("all"):
        if names:
            raise UsageError("signal: --all cannot be combined with daemon names")
        names = ["*"]
    if not names:
        raise UsageError("signal: missing daemon name; usage: lowsuper signal SIGNAL NAME...")
    _require_signal(signal_name)
    with call.connect(names) as master:
        _request_on_running(master, names, lambda: master.signal(names, signal_name))
    return _report_success(call, {"names": names})


def _find_signal(operands: list[str]) -> tuple[str, list[str]]:
    """Split the operands into the signal (first or last operand) and the daemon names."""
    if not operands:
        raise UsageError("signal: missing signal name")
    for signal_name, names in ((operands[0], operands[1:]), (operands[-1], operands[:-1])):
        try:
            _require_signal(signal_name)
        except UsageError:
            continue
        return signal_name, names
    return operands[0], operands[1:]


def _require_signal(signal_name: str) -> None:
    from lowsuper.core.base.signals import parse_signal

    try:
        parse_signal(signal_name)
    except ValueError as error:
        raise UsageError(f"signal: {signal_name}: {error}") from None


def _request_on_running(master: Client, names: list[str], send_request: Callable[[], None]) -> None:
    """Send a request; change its error code to `not-running` if a daemon is inactive."""
    from lowsuper.client import ClientError

    try:
        send_request()
    except ClientError as error:
        if error.code != "not-possible":
            raise
        if any(each.state in _INACTIVE_STATES for each in master.status(names).values()):
            raise ClientError("not-running", error.message, error.answer) from None
        raise


def reset(call: Invocation) -> int:
    """Clear the failure state of the named daemons (default: all)."""
    with call.connect() as master:
        master.reset_failed(call.names or "*")
    return _report_success(call, {"names": list(call.names)})


def adopt(call: Invocation) -> int:
    """Adopt a running process as a smart daemon: `adopt NAME PID`."""
    if len(call.names) != 2 or not call.names[1].isdecimal():
        raise UsageError("adopt: expected a name and a pid; usage: lowsuper adopt NAME PID")
    name, pid = call.names[0], int(call.names[1])
    with call.connect((name,)) as master:
        master.adopt(name, pid)
        if not call.has("quiet"):
            print_daemons(call, master.status(name).values())
    return 0


# The master


def reload(call: Invocation) -> int:
    """Reload the master's configuration, or reload the named daemons."""
    from lowsuper.client import ClientError

    with call.connect() as master:
        if call.names:
            _request_on_running(master, list(call.names), lambda: master.reload(call.names))
            return _report_success(call, {"names": list(call.names)})
        changes: dict[str, Any] = {}
        is_valid, restarts = True, ""
        try:
            changes = master.diff()
        except ClientError as error:
            if error.code not in ("unknown-verb", "not-possible", "failed"):
                raise  # configuration errors are reported by the reload below
            is_valid = error.code != "failed"
        if is_valid and not call.has("json") and not call.has("quiet"):
            screen.write(format_changes(changes, unchanged_text=""))
            try:
                restarts = _describe_restarts(master.status().values())
            except ClientError as error:
                if error.code != "not-possible":  # a jail that is down can still be reloaded
                    raise
        with master.open_another() as outer:  # `status` passes a connection into the jail
            outer.request("reload", patience=None, wait=not call.has("no-block"))
        screen.write(restarts)  # only now, because the master can still refuse a valid file
    return _report_success(call, {"changes": changes} if changes else {})


def diff(call: Invocation) -> int:
    """Print what a reload would change."""
    with call.connect() as master:
        changes = master.diff()
    if call.has("json"):
        print_json({"changes": changes})
    elif not call.has("quiet"):
        color = screen.wants_color(call.options.get("color", "auto"))
        screen.write(format_changes(changes, color=color))
    return 0


def apply(call: Invocation) -> int:
    """Apply configuration changes without restarting unchanged daemons."""
    with call.connect() as master:
        deadline = call.deadline
        with ProgressLine(call) as progress:
            response = master.apply(timeout=call.timeout, tell=progress.show_daemons)
        if call.has("json"):
            print_json({name: response[name] for name in response if name not in ("schema", "ok")})
        elif not call.has("quiet"):
            color = screen.wants_color(call.options.get("color", "auto"))
            screen.write(format_changes(response.get("changes", {}), color=color))
        if not call.has("no-block"):
            with ProgressLine(call) as progress:
                master.await_up(response, deadline, tell=progress.show_daemons)
    return 0


def _describe_restarts(daemons: Iterable[Daemon]) -> str:
    """Return a line that counts the daemons that a reload restarts and leaves running."""
    active = [each for each in daemons if each.state not in _STOPPED_STATES]
    smart = sum(each.smart for each in active)
    plain = len(active) - smart
    parts = [f"restarting {plain} daemon{'s' if plain != 1 else ''}"] if plain else []
    parts += [f"leaving {smart} smart daemon{'s' if smart != 1 else ''} running"] if smart else []
    return f"{', '.join(parts)} (use apply to restart only changed daemons)\n" if plain else ""


def format_changes(
    changes: dict[str, Any], *, color: bool = False, unchanged_text: str = "no changes\n"
) -> str:
    """Format the differences between the running configuration and the files.

    Each field takes one line, or three if its values are long.

    Args:
        changes: The result of `Client.diff`.
        unchanged_text: The text to return if there are no differences.
    """
    values: dict[str | None, list[str]] = {}
    for each in changes.get("values", ()):
        values.setdefault(each["daemon"], []).append(_format_value(each))
    rows = [("+", name, "", screen.GREEN) for name in changes.get("added", ())]
    rows += [("-", name, "", screen.RED) for name in changes.get("removed", ())]
    changed = changes.get("changed") or {}
    for name, keys in changed.items():
        rows += [("~", name, x, screen.YELLOW) for x in values.get(name, [", ".join(keys)])]
    if changes.get("master"):
        texts = values.get(None, [", ".join(changes["master"])])
        rows += [("~", "(master)", text, screen.YELLOW) for text in texts]
    for image in changes.get("uncached", ()):
        text = f"{image} is not cached yet; fetching it may change and restart its daemons"
        rows.append(("?", "(image)", text, screen.YELLOW))
    if not rows:
        return unchanged_text
    width = max(len(name) for _, name, _, _ in rows)
    lines = []
    for mark, name, text, tint in rows:
        first, *more = text.split("\n")
        line = f"{mark} {screen.escape(name):<{width}}  {screen.escape(first)}".rstrip()
        lines.append(screen.colorize(line, tint) if color else line)
        lines += [f"    {screen.escape(each)}" for each in more]
    return "\n".join(lines) + "\n"


def _add_time_unit(name: str, text: str | None) -> str | None:
    """Format a duration that the master sent in nanoseconds; return other values unchanged."""
    from lowsuper.config import values
    from lowsuper.config.daemon import keys
    from lowsuper.core.base.units import format_duration

    key = keys.find_key(name)
    if key is not None and key.value_type == values.TIME and text and text.isdecimal():
        return format_duration(int(text))
    return text


def _format_value(fields: dict[str, Any]) -> str:
    """Format a field's old and new value, or just its name if the master withholds them."""
    key, old, new = fields["key"], fields["old"], fields["new"]
    if old is None and new is None:
        return f"{key} {fields.get('variable', '')}".rstrip()
    old, new = _add_time_unit(key, old), _add_time_unit(key, new)
    old, new = (repr(x)[1:-1] if x and "\n" in x else x or "(not set)" for x in (old, new))
    if len(old) + len(new) > MAX_INLINE_LENGTH:
        return f"{key}:\n- {old}\n+ {new}"
    return f"{key}: {old} -> {new}"


def reexec(call: Invocation) -> int:
    """Re-execute one master, or all masters, as the installed version."""
    from lowsuper.client import Client, ClientError, list_instances

    if not call.has("all"):
        with call.connect() as master:
            _reexec_master(call, master)
        return 0
    code = 0
    for each in list_instances():
        try:
            with Client(each.socket, each.name, end=call.response_deadline) as master:
                _reexec_master(call, master)
        except ClientError as error:  # the master may be too old, or in a jail
            print_error(f"{each.name}: {error.message}")
            code = FAILED
    return code


def _reexec_master(call: Invocation, master: Client) -> None:
    before = master.hello()
    after = master.reexec()
    if call.has("json"):
        print_json({"instance": after})
    elif not call.has("quiet"):
        previous = f" (was {before['version']})" if before["version"] != after["version"] else ""
        screen.write(f"{after['name']}: now running lowsuper {after['version']}{previous}\n")


def shutdown(call: Invocation) -> int:
    """Shut down the master and report which daemons are still stopping."""
    from lowsuper.client import WaitTimeoutError

    with call.connect() as master:
        if call.has("no-block"):
            master.shutdown(kill=call.has("kill"), wait=False)
            return _report_success(call, {})
        try:
            with ProgressLine(call) as progress:
                reporter = ShutdownReporter(
                    call, progress, pids_visible=master.sees(master.hello())
                )
                for response in master.watch_shutdown(kill=call.has("kill"), end=call.deadline):
                    reporter.update(response)
        except WaitTimeoutError:
            details = "; ".join(reporter.waiting) or "the master is still running"
            raise WaitTimeoutError(
                "timeout", f"timed out after {call.timeout:g} s: {details}"
            ) from None
    return _report_success(call, {})


def _report_success(call: Invocation, fields: dict[str, object]) -> int:
    if call.has("json"):
        print_json(fields)
    return 0
