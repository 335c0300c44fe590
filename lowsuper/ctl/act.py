"""Subcommands that change the state of daemons or of the master."""

from __future__ import annotations

from lowsuper.ctl import screen
from lowsuper.ctl.output import put_daemons, put_json
from lowsuper.ctl.verbs import FAILED, UsageError, complain
from lowsuper.ctl.waiting import ShutdownTeller, Waiting

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from lowsuper.client import Client, Daemon
    from lowsuper.ctl.verbs import Call

LONG = 50
"""Maximum combined length of an old and a new value that `diff` prints on one line."""

_GONE = frozenset(("stopped", "failed", "done", "scheduled", "listening"))
_AT_REST = _GONE | {"backoff", "waiting"}


# Daemons


def start(call: Call) -> int:
    """Start daemons."""
    return _bring_up(call, lambda master: master.start)


def restart(call: Call) -> int:
    """Restart daemons."""
    return _bring_up(call, lambda master: master.restart)


def try_restart(call: Call) -> int:
    """Restart daemons only if they are running."""
    return _bring_up(call, lambda master: master.try_restart)


def stop(call: Call) -> int:
    """Stop daemons."""
    return _bring_up(call, lambda master: master.stop)


def _bring_up(call: Call, choose: Callable[[Client], Callable[..., None]]) -> int:
    with call.connect() as master:
        with Waiting(call) as line:
            wait = not call.has("no-block")
            choose(master)(call.names, wait=wait, timeout=call.timeout, tell=line.tell)
        if not call.has("quiet"):
            put_daemons(call, master.status(call.names).values())
    return 0


def signal(call: Call) -> int:
    """Send a signal: `signal HUP web`, `signal web HUP`, `signal -HUP web`, `signal -s HUP web`."""
    word, names = call.options.get("signal"), list(call.names)
    if word is None:
        word, names = _find_signal(names)
    if call.has("all"):
        if names:
            raise UsageError("signal: --all cannot be combined with daemon names")
        names = ["*"]
    if not names:
        raise UsageError("signal: missing daemon name; usage: lowsuper signal SIGNAL NAME...")
    _require_signal(word)
    with call.connect(names) as master:
        _on_running(master, names, lambda: master.signal(names, word))
    return _done(call, {"names": names})


def _find_signal(words: list[str]) -> tuple[str, list[str]]:
    """Split the operands into the signal (first or last operand) and the daemon names."""
    for word, names in ((words[0], words[1:]), (words[-1], words[:-1])):
        try:
            _require_signal(word)
        except UsageError:
            continue
        return word, names
    return words[0], words[1:]


def _require_signal(word: str) -> None:
    from lowsuper.core.units import parse_signal

    try:
        parse_signal(word)
    except ValueError as error:
        raise UsageError(f"signal: {word}: {error}") from None


def _on_running(master: Client, names: list[str], ask: Callable[[], None]) -> None:
    """Send a request; change its error code to `not-running` if a daemon is inactive."""
    from lowsuper.client import ClientError

    try:
        ask()
    except ClientError as error:
        if error.code != "not-possible":
            raise
        if any(each.state in _AT_REST for each in master.status(names).values()):
            raise ClientError("not-running", error.message, error.answer) from None
        raise


def reset(call: Call) -> int:
    """Clear the failure state of the named daemons (default: all)."""
    with call.connect() as master:
        master.reset_failed(call.names or "*")
    return _done(call, {"names": list(call.names)})


def adopt(call: Call) -> int:
    """Adopt a running process as a smart daemon: `adopt NAME PID`."""
    if len(call.names) != 2 or not call.names[1].isdecimal():
        raise UsageError("adopt: expected a name and a pid; usage: lowsuper adopt NAME PID")
    name, pid = call.names[0], int(call.names[1])
    with call.connect((name,)) as master:
        master.adopt(name, pid)
        if not call.has("quiet"):
            put_daemons(call, master.status(name).values())
    return 0


# The master


def reload(call: Call) -> int:
    """Reload the master's configuration, or reload the named daemons."""
    from lowsuper.client import ClientError

    with call.connect() as master:
        if call.names:
            _on_running(master, list(call.names), lambda: master.reload(call.names))
            return _done(call, {"names": list(call.names)})
        changes: dict[str, Any] = {}
        try:
            changes = master.diff()
        except ClientError as error:
            if error.code not in ("unknown-verb", "not-possible", "failed"):
                raise  # configuration errors are reported by the reload below
        if not call.has("json") and not call.has("quiet"):
            daemons = master.status().values()
            screen.write(format_changes(changes, same="") + _tell_restarts(daemons))
        master.reload()
    return _done(call, {"changes": changes} if changes else {})


def diff(call: Call) -> int:
    """Print what a reload would change."""
    with call.connect() as master:
        changes = master.diff()
    if call.has("json"):
        put_json({"changes": changes})
    elif not call.has("quiet"):
        color = screen.wants_color(call.options.get("color", "auto"))
        screen.write(format_changes(changes, color=color))
    return 0


def apply(call: Call) -> int:
    """Apply configuration changes without restarting unchanged daemons."""
    with call.connect() as master:
        end = call.end
        with Waiting(call) as line:
            answer = master.apply(timeout=call.timeout, tell=line.tell)
        if call.has("json"):
            put_json({name: answer[name] for name in answer if name not in ("schema", "ok")})
        elif not call.has("quiet"):
            color = screen.wants_color(call.options.get("color", "auto"))
            screen.write(format_changes(answer.get("changes", {}), color=color))
        if not call.has("no-block"):
            with Waiting(call) as line:
                master.await_up(answer, end, tell=line.tell)
    return 0


def _tell_restarts(daemons: Iterable[Daemon]) -> str:
    """Return a line that counts the daemons that a reload restarts and leaves running."""
    there = [each for each in daemons if each.state not in _GONE]
    smart = sum(each.smart for each in there)
    plain = len(there) - smart
    parts = [f"restarting {plain} daemon{'s' if plain != 1 else ''}"] if plain else []
    parts += [f"leaving {smart} smart daemon{'s' if smart != 1 else ''} running"] if smart else []
    return f"{', '.join(parts)} (use apply to restart only changed daemons)\n" if plain else ""


def format_changes(
    changes: dict[str, Any], *, color: bool = False, same: str = "no changes\n"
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
    if not rows:
        return same
    width = max(len(name) for _, name, _, _ in rows)
    lines = []
    for mark, name, text, tint in rows:
        first, *more = text.split("\n")
        line = f"{mark} {screen.clean(name):<{width}}  {screen.clean(first)}".rstrip()
        lines.append(screen.paint(line, tint) if color else line)
        lines += [f"    {screen.clean(each)}" for each in more]
    return "\n".join(lines) + "\n"


def _add_time_unit(name: str, text: str | None) -> str | None:
    """Format a duration that the master sent in nanoseconds; return other values unchanged."""
    from lowsuper.config import keys, values
    from lowsuper.core.units import format_duration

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
    if len(old) + len(new) > LONG:
        return f"{key}:\n- {old}\n+ {new}"
    return f"{key}: {old} -> {new}"


def reexec(call: Call) -> int:
    """Re-execute one master, or all masters, as the installed version."""
    from lowsuper.client import Client, ClientError, list_instances

    if not call.has("all"):
        with call.connect() as master:
            _replace(call, master)
        return 0
    code = 0
    for each in list_instances():
        try:
            with Client(each.socket, each.name, end=call.last) as master:
                _replace(call, master)
        except ClientError as error:  # the master may be too old, or in a jail
            complain(f"{each.name}: {error.message}")
            code = FAILED
    return code


def _replace(call: Call, master: Client) -> None:
    before = master.hello()
    after = master.reexec()
    if call.has("json"):
        put_json({"instance": after})
    elif not call.has("quiet"):
        was = f" (was {before['version']})" if before["version"] != after["version"] else ""
        screen.write(f"{after['name']}: now running lowsuper {after['version']}{was}\n")


def shutdown(call: Call) -> int:
    """Shut down the master and report which daemons are still stopping."""
    from lowsuper.client import WaitTimeoutError

    with call.connect() as master:
        if call.has("no-block"):
            master.shutdown(kill=call.has("kill"), wait=False)
            return _done(call, {})
        try:
            with Waiting(call) as line:
                teller = ShutdownTeller(call, line, is_seen=master.sees(master.hello()))
                for answer in master.watch_shutdown(kill=call.has("kill"), end=call.end):
                    teller.take(answer)
        except WaitTimeoutError:
            words = "; ".join(teller.waiting) or "the master is still running"
            raise WaitTimeoutError(
                "timeout", f"timed out after {call.timeout:g} s: {words}"
            ) from None
    return _done(call, {})


def _done(call: Call, fields: dict[str, object]) -> int:
    if call.has("json"):
        put_json(fields)
    return 0
