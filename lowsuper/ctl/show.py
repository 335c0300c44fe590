"""Read-only subcommands: why, logs, events, wait, instances and the is-* tests."""

from __future__ import annotations

from lowsuper.core.errors import LowsuperError
from lowsuper.ctl import screen
from lowsuper.ctl.output import put_daemons, put_json
from lowsuper.ctl.verbs import STATUS_NOT_RUNNING, UsageError, complain
from lowsuper.ctl.waiting import Waiting

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any

    from lowsuper.client import Daemon, Reasons
    from lowsuper.client.master import Aim
    from lowsuper.ctl.verbs import Call


STARTING = 10.0
"""Seconds that `lowsuper wait` allows for the master itself to start."""


# is-active, is-ready, is-failed


def is_active(call: Call) -> int:
    """Print the daemons' states; return 0 if all are running."""
    return _ask(call, lambda daemon: daemon.is_active, all)


def is_ready(call: Call) -> int:
    """Print the daemons' states; return 0 if all are ready."""
    return _ask(call, lambda daemon: bool(daemon.ready), all)


def is_failed(call: Call) -> int:
    """Print the daemons' states; return 0 if at least one has failed."""
    return _ask(call, lambda daemon: daemon.state == "failed", any)


def _ask(
    call: Call, question: Callable[[Daemon], bool], combine: Callable[[Iterable[bool]], bool]
) -> int:
    with call.connect() as master:
        daemons = master.status(call.names).values()
    if call.has("json"):
        put_json({"states": {daemon.name: daemon.state for daemon in daemons}})
    elif not call.has("quiet"):
        screen.write("".join(f"{screen.clean(daemon.state)}\n" for daemon in daemons))
    return 0 if combine(map(question, daemons)) else STATUS_NOT_RUNNING


# why


def why(call: Call) -> int:
    """Print a report for each named daemon, or by default for each unhealthy daemon."""
    from time import CLOCK_MONOTONIC, clock_gettime

    with call.connect() as master:
        daemons = master.status(call.names)
        names = [each.name for each in daemons.values() if call.names or not _is_well(each)]
        if call.has("json"):
            for name in names:
                line = master.request_line("why", name=name)
                master.parse(line)
                screen.write(line + "\n")
            return 0
        found = [master.why(name) for name in names]
    now = clock_gettime(CLOCK_MONOTONIC)
    color = screen.wants_color(call.options.get("color", "auto"))
    screen.write("\n".join(format_why(each, now, color=color) for each in found))
    if not found:
        count = len(daemons)
        screen.write(f"no problems found in {count} daemon{'' if count == 1 else 's'}\n")
    return 0


def _is_well(daemon: Daemon) -> bool:
    """Return whether a daemon is intentionally inactive, or ready and not in a restart loop."""
    from time import CLOCK_MONOTONIC, clock_gettime

    from lowsuper.ctl.table import UNREADY, find_state, is_flapping

    is_up = daemon.is_active and find_state(daemon) != UNREADY
    is_at_rest = daemon.state in ("stopped", "done", "scheduled", "listening")
    now = clock_gettime(CLOCK_MONOTONIC)
    return is_at_rest or (is_up and not is_flapping(daemon, now))


def format_why(reasons: Reasons, now: float, *, color: bool = False) -> str:
    """Format the `lowsuper why` report of one daemon."""
    from lowsuper.ctl.table import COLORS

    state = screen.clean(reasons.state)
    if color:
        state = screen.paint(state, COLORS.get(reasons.state, screen.YELLOW))
    lines = [f"{screen.clean(reasons.name)}: {state} ({screen.clean(reasons.words)})"]
    lines += [f"  {head:<12} {text}" for head, text in _why_rows(reasons, now) if text]
    if reasons.history:
        lines += ["", "Recent events"]
        lines += [
            f"  {_ago(note.get('monotonic'), now):>16}  {screen.clean(str(note.get('line', '')))}"
            for note in reasons.history
        ]
    if reasons.lines:
        lines += ["", "Recent output"]
        lines += [f"  {screen.clean_line(line)}" for line in reasons.lines]
    return "\n".join(lines) + "\n"


def _ago(moment: float | None, now: float) -> str:
    from lowsuper.ctl.table import format_uptime

    if moment is None:
        return ""
    return f"{format_uptime(now - moment)} ago" if now - moment >= 1 else "just now"


def _why_rows(reasons: Reasons, now: float) -> list[tuple[str, str]]:
    from lowsuper.ctl.table import format_seconds

    last, next_try = "", ""
    if (ended := reasons.exit) is not None:
        last = ended.status
        if ended.after is not None:
            last += f" after {format_seconds(ended.after)}"
        last += ", killed by the OOM killer" if ended.oom else ""
        last += ", core dumped" if ended.core and "core" not in ended.status else ""
        ago = _ago(ended.monotonic, now)
        last += f", {ago}" if ago else ""
    if reasons.next_try is not None:
        next_try = f"in {format_seconds(reasons.next_try - now)}"
    process = "" if not reasons.pid else f"pid {reasons.pid}, uid {reasons.uid}, gid {reasons.gid}"
    domain = reasons.kill_domain or ""
    rows = [
        ("command", reasons.command),
        ("process", process),
        ("kill domain", f"{domain}, {reasons.leaf}" if reasons.leaf else domain),
        ("pidfile", reasons.pidfile or ""),
        ("status", reasons.status_text or ""),
        ("restarts", str(reasons.restarts)),
        ("last exit", last),
        ("failure", reasons.failure or ""),
        ("next try", next_try),
        ("decision", reasons.decision),
        ("output", "" if reasons.lines else reasons.no_lines or ""),
    ]
    return [(head, screen.clean(text)) for head, text in rows]


# logs, events


def logs(call: Call) -> int:
    """Print the daemons' recent output and, with --follow, new output as it arrives."""
    count = call.options.get("lines")
    if count is not None and not (count.isascii() and count.isdigit()):
        raise UsageError(f"--lines {count}: must be a non-negative integer")
    lines = None if count is None else int(count)
    with call.connect() as master:
        if call.has("follow"):
            if len(call.names) != 1 or "*" in call.names[0]:
                from lowsuper.ctl.follow import follow

                return follow(call, master, lines)
            name = call.names[0]
            for line in master.stream_lines(
                "logs", end=call.end, name=name, lines=lines, follow=True
            ):
                _put_lines(call, line, master.parse(line))
            return 0
        if len(call.names) == 1 and "*" not in call.names[0]:
            line = master.request_line("logs", name=call.names[0], lines=lines)
            _put_lines(call, line, master.parse(line))
            return 0
        for name in master.status(call.names):
            line = master.request_line("logs", name=name, lines=lines)
            if not call.has("json"):
                screen.write(f"==> {screen.clean(name)} <==\n")
            try:
                _put_lines(call, line, master.parse(line))
            except LowsuperError as error:
                complain(str(error))  # continue with the other daemons
    return 0


def _put_lines(call: Call, line: str, answer: dict[str, Any]) -> None:
    if call.has("json"):
        screen.write(line + "\n")
        return
    found = answer.get("lines")
    if found is None:
        found = [answer["line"]] if "line" in answer else []
    # Escape control characters only on a terminal; pipes get the output unchanged.
    treat = screen.clean_line if screen.is_terminal() else str
    screen.write("".join(f"{treat(each)}\n" for each in found))


def events(call: Call) -> int:
    """Print events as JSON lines until the master exits."""
    with call.connect() as master:
        for line in master.listen(call.names, end=call.end):
            screen.write(line + "\n")
    return 0


# wait


def wait(call: Call) -> int:
    """Wait until the daemons reach the requested state."""
    aims: tuple[Aim, ...] = ("running", "ready", "stopped", "exited")
    states = [each for each in aims if call.has(each)]
    if len(states) > 1:
        raise UsageError(f"--{states[0]} and --{states[1]} are mutually exclusive")
    patience = STARTING if call.timeout is None else min(STARTING, call.timeout)
    aim = states[0] if states else "ready"
    with Waiting(call) as line, call.connect(patience=patience) as master:
        found = master.wait(call.names, aim, timeout=call.timeout, tell=line.tell)
    put_daemons(call, found.values())
    return 0


# instances


def instances(call: Call) -> int:
    """List the running masters."""
    from lowsuper.client import ClientError, list_instances

    found = list_instances()
    if call.has("json"):
        keys = ("name", "pid", "file", "socket")
        put_json({"instances": [{key: getattr(each, key) for key in keys} for each in found]})
        return 0
    from lowsuper.ctl.table import format_table

    rows = []
    for each in found:
        try:
            phase = _ask_phase(each.socket, each.name, call.last)
        except ClientError as error:
            phase = error.code
        rows.append((each.name, str(each.pid or "-"), phase, each.file or "-"))
    if rows:
        screen.write(format_table(rows, ("NAME", "PID", "PHASE", "FILE")))
    return 0


def _ask_phase(socket: str, name: str, end: float | None) -> str:
    from lowsuper.client import Client

    if not socket:
        return "no socket"
    with Client(socket, name, end=end) as master:
        return str(master.hello().get("phase", "-"))
