"""Report an unknown subcommand or a failed request, with a suggestion where possible."""

from __future__ import annotations

import json
from collections.abc import Mapping
from os.path import lexists
lazy from typing import Any

from lowsuper.client import ClientError
from lowsuper.commands.screen import escape_line, write, write_diagnostic
from lowsuper.commands.status import query_masters
from lowsuper.commands.subcommands import FAILED, LOCAL_SUBCOMMANDS, USAGE, exit_code, print_error
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.verbs import ANY, SUBCOMMANDS
lazy from lowsuper.commands.subcommands import Invocation
lazy from lowsuper.config.advice.hints import find_name
lazy from lowsuper.config.daemon.keys import NAMES
lazy from lowsuper.core.base.errors import LowsuperError

_OTHER_SUBJECTS = ("mount:", "link:", "legion:")
_GROUP_ADVICE = "; unlike in supervisorctl, write GROUP for GROUP:*, and NAME for GROUP:NAME"

FOREIGN_SUBCOMMANDS = {
    **dict.fromkeys(("tail", "log", "journal"), "logs"),
    **dict.fromkeys(("update", "daemon-reload"), "apply"),
    **dict.fromkeys(("condrestart", "reload-or-restart"), "try-restart"),
    **dict.fromkeys(("show", "explain"), "why"),
    **dict.fromkeys(("quit", "exit", "down"), "shutdown"),
    "kill": "signal",
    "reread": "diff",
    **dict.fromkeys(("daemon-reexec", "upgrade"), "reexec"),
    **dict.fromkeys(("ls", "list-units"), "list"),
    "ps": "status",
    "top": "tree",
    "up": "run",
}
"""Maps the subcommands of other supervisors to lowsuper's, for "did you mean" hints."""


def report_unknown(arg: str) -> int | None:
    """Report a mistyped subcommand and return the exit code, or None for a file or an option."""
    text = explain_unknown(arg)
    if not text:
        return None
    print_error(text)
    return USAGE


def explain_unknown(arg: str) -> str:
    """Return an error message for a mistyped subcommand, or "" for a file or an option."""
    if not arg.replace("-", "").isalpha() or arg.startswith("-") or lexists(arg):
        return ""
    if arg == "scale":
        return "scale: no such subcommand or file; set replicas = N, then run lowsuper apply"
    if arg == "rollback":
        return "rollback: no such subcommand or file; run lowsuper apply --release OLD_DIRECTORY"
    nearest = FOREIGN_SUBCOMMANDS.get(arg.lower()) or nearest_name(
        arg, (*SUBCOMMANDS, *LOCAL_SUBCOMMANDS)
    )
    hint = f"did you mean {nearest}?" if nearest else _explain_key(arg) or "see lowsuper --help"
    return f"{arg}: no such subcommand or file; {hint}"


def _explain_key(arg: str) -> str:
    """Return a hint if the argument corresponds to a daemon configuration key, else ""."""
    # Slow to import, and a failed `status` has no use for them.
    key = arg if arg in NAMES else find_name(arg, NAMES)
    return f"set {key} in the daemon's configuration (see lowsuper help {key})" if key else ""


def report_error(call: Invocation, error: LowsuperError) -> int:
    """Report an error and return its exit code."""
    if not isinstance(error, ClientError):
        print_error(str(error))
        return FAILED
    if call.has("json"):
        failed = {"schema": 1, "ok": False, "error": error.code, "message": error.message}
        answer = {**failed, **(error.answer or {})}  # the master's response, or a daemon's status
        # The status of a daemon, at any depth, may hold an `Exit`.
        write(json.dumps(answer, separators=(",", ":"), default=vars) + "\n")
    else:
        problems = (error.answer or {}).get("problems", ())  # the message joins these with "; "
        print_error("\n".join(problems) or error.message + _suggest(call, error))
        _report_failed_start(error.answer or {})
    return exit_code(call, error)


def _report_failed_start(answer: Mapping[str, Any]) -> None:
    """Print the consequences of a failed start and the daemon's last lines, if there was one."""
    if "outlook" not in answer:
        return
    print_error(answer["outlook"])
    print_last_lines(answer["lines"])


def print_last_lines(lines: list[str], heading: str = "last output") -> None:
    """Print the end of a daemon's output after an error."""
    if lines:
        print_error(f"{heading}:")
        write_diagnostic("".join(f"  {escape_line(line)}\n" for line in lines))


def _suggest(call: Invocation, error: ClientError) -> str:
    """Return a "did you mean" suffix for an unknown daemon name, or ""."""
    if error.code != "unknown-name":
        return ""
    responses, _ = query_masters(call.replace(names=()))
    daemon_names = [
        fields["name"] for _, response, _ in responses for fields in response["daemons"]
    ]
    if "all" in call.names:
        return f"; did you mean {_command_for_all(call.subcommand)}?"
    nearest = [nearest_name(name, daemon_names) for name in call.names if name not in daemon_names]
    suggestions = " or ".join(name for name in nearest if name)
    question = f"; did you mean {suggestions}?" if suggestions else ""
    unknown = next((name for name in call.names if f'"{name}"' in error.message), "")
    has_group = ":" in unknown and not unknown.startswith(_OTHER_SUBJECTS)
    # The nearest name to worker:* would be a single member, such as worker_01.
    is_whole_group = unknown.endswith(":*") and not any(":" in name for name in daemon_names)
    if has_group and (is_whole_group or not suggestions):
        return _GROUP_ADVICE + question
    return question


def _command_for_all(subcommand: str) -> str:
    """Return the command line that applies a subcommand to all daemons."""
    if "all" in SUBCOMMANDS[subcommand].options:
        return f"{subcommand} --all"
    return subcommand if SUBCOMMANDS[subcommand].operands == ANY else f"{subcommand} '*'"
