"""Definitions of the control subcommands: options, handlers, help texts and exit codes."""

from __future__ import annotations

from lowsuper.core.base.errors import LowsuperError
from lowsuper.core.base.options import HELP, OptionSpec
from lowsuper.core.base.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.client import Client, ClientError


# Exit codes follow LSB init scripts and timeout(1).
FAILED, USAGE, UNKNOWN_VERB, NO_PERMISSION, NO_SUCH_DAEMON, NOT_RUNNING = 1, 2, 3, 4, 5, 7
STATUS_DEAD_WITH_PIDFILE, STATUS_NOT_RUNNING, STATUS_UNKNOWN = 1, 3, 4
TIMED_OUT, INTERRUPTED, BROKEN_PIPE = 124, 130, 141

# The number of names that a subcommand accepts.
NONE, ANY, ONE_OR_MORE, ONE = "none", "any", "some", "one"


class Subcommand(Record):
    """Definition of a control subcommand."""

    handler: str  # handler, as MODULE.FUNCTION in this package: (Invocation) -> exit code
    description: str  # one-line description
    names: str = NONE
    synopsis: str = ""  # operand synopsis, if it differs from the default
    options: tuple[str, ...] = ()


COMMON_OPTIONS = (
    OptionSpec("instance", "n", "NAME", "select the master by name, configuration file or socket"),
    OptionSpec("json", "", "", "print the result as JSON"),
    OptionSpec("quiet", "q", "", "print only errors"),
    OptionSpec("timeout", "", "TIME", "maximum time to wait (exit status 124 on timeout)"),
    OptionSpec("no-block", "", "", "do not wait for the operation to finish"),
    OptionSpec("color", "", "WHEN", "use color: auto, always or never"),
    HELP,
)
"""Options that every subcommand accepts. They are ignored where they do not apply."""

SPECIFIC_OPTIONS = (
    OptionSpec("watch", "w", "", "update the table continuously"),
    OptionSpec(
        "memory", "m", "", "show memory usage even when piping the status of more than 200 daemons"
    ),
    OptionSpec("all", "a", "", "select all daemons (reexec: all masters)"),
    OptionSpec("follow", "f", "", "keep printing new output"),
    OptionSpec("lines", "n", "N", "show the last N lines"),
    OptionSpec("stderr", "", "", "show the log_stderr file"),
    OptionSpec("rolling", "", "", "restart one daemon at a time; stop at the first failure"),
    OptionSpec("signal", "s", "SIGNAL", "signal to send, by name or number"),
    OptionSpec("running", "", "", "wait until the daemons are running"),
    OptionSpec("ready", "", "", "wait until the daemons are ready (default)"),
    OptionSpec("stopped", "", "", "wait until the daemons have no processes left"),
    OptionSpec("exited", "", "", "wait for the next exit of each daemon"),
    OptionSpec("kill", "", "", "send SIGKILL instead of stopping gracefully"),
    OptionSpec(
        "is-lord", "", "", "exit 0 if this node is the leader of all selected legions, otherwise 1"
    ),
)
"""Subcommand-specific options. After the subcommand, their letters override the common ones."""


SUBCOMMANDS = {
    "status": Subcommand(
        "status.status", "show the status of daemons", ANY, options=("watch", "memory")
    ),
    "list": Subcommand("status.names", "list daemon names", ANY),
    "why": Subcommand("show.why", "explain why daemons are in their current state", ANY),
    "logs": Subcommand(
        "show.logs", "show the output of daemons", ANY, options=("follow", "lines", "stderr")
    ),
    "events": Subcommand("show.events", "stream events as JSON lines", ANY),
    "tree": Subcommand("tree.show", "show the process tree of each daemon", ANY),
    "plot": Subcommand("plot.show", "draw the startup timeline: lowsuper plot > start.svg", ANY),
    "legion": Subcommand(
        "legion.show",
        "show the nodes and the lord (leader) of each legion (cluster)",
        ANY,
        options=("is-lord",),
    ),
    "wait": Subcommand(
        "show.wait",
        "wait until daemons reach a state",
        ONE_OR_MORE,
        "NAME... [--running|--ready|--stopped|--exited]",
        ("running", "ready", "stopped", "exited", "all"),
    ),
    "is-active": Subcommand(
        "show.is_active", "exit 0 if all named daemons are running", ONE_OR_MORE
    ),
    "is-ready": Subcommand("show.is_ready", "exit 0 if all named daemons are ready", ONE_OR_MORE),
    "is-failed": Subcommand("show.is_failed", "exit 0 if any named daemon has failed", ONE_OR_MORE),
    "start": Subcommand("act.start", "start daemons", ONE_OR_MORE, options=("all",)),
    "stop": Subcommand(
        "act.stop", "stop daemons and keep them stopped", ONE_OR_MORE, options=("all",)
    ),
    "restart": Subcommand(
        "act.restart", "restart daemons", ONE_OR_MORE, options=("all", "rolling")
    ),
    "try-restart": Subcommand(
        "act.try_restart",
        "restart daemons only if they are running",
        ONE_OR_MORE,
        options=("all",),
    ),
    "signal": Subcommand(
        "act.signal", "send a signal to daemons", ONE_OR_MORE, "SIGNAL NAME...", ("signal", "all")
    ),
    "reset-failed": Subcommand(
        "act.reset", "clear the failure state of daemons", ANY, options=("all",)
    ),
    "adopt": Subcommand(
        "act.adopt", "adopt a running process as a smart (pidfile) daemon", ONE_OR_MORE, "NAME PID"
    ),
    "reload": Subcommand(
        "act.reload",
        "reload the configuration and restart plain daemons, or reload the named daemons",
        ANY,
    ),
    "diff": Subcommand("act.diff", "show pending configuration changes"),
    "apply": Subcommand(
        "act.apply", "apply configuration changes, leaving unchanged daemons running"
    ),
    "reexec": Subcommand(
        "act.reexec",
        "upgrade the master to the installed version without stopping daemons",
        options=("all",),
    ),
    "shutdown": Subcommand(
        "act.shutdown", "stop the master and its plain daemons", options=("kill",)
    ),
    "instances": Subcommand("show.instances", "list running masters"),
    "completion": Subcommand(
        "completion.write", "print a completion script for bash, zsh or fish", ONE, "SHELL"
    ),
    "poweroff": Subcommand("power.end", "shut down and power off the system"),
    "reboot": Subcommand("power.end", "shut down and reboot the system"),
    "halt": Subcommand("power.end", "shut down and halt the system"),
    "kexec": Subcommand("power.end", "shut down and boot the kernel loaded with kexec"),
}
"""All control subcommands, in the order in which the help lists them."""

FOREIGN_SUBCOMMANDS = {
    **dict.fromkeys(("tail", "log", "journal"), "logs"),
    **dict.fromkeys(("update", "daemon-reload"), "apply"),
    **dict.fromkeys(("condrestart", "reload-or-restart"), "try-restart"),
    **dict.fromkeys(("show", "explain"), "why"),
    **dict.fromkeys(("quit", "exit"), "shutdown"),
    "kill": "signal",
    "reread": "diff",
    **dict.fromkeys(("daemon-reexec", "upgrade"), "reexec"),
    **dict.fromkeys(("ls", "list-units"), "list"),
    "ps": "status",
    "top": "tree",
    "down": "stop",
    "exec": "enter",
    "up": "run",
    "enable": "start",
    "disable": "stop",
}
"""Maps the subcommands of other supervisors to lowsuper's, for "did you mean" hints."""

LOCAL_SUBCOMMANDS = (
    *("run", "check", "enter", "doctor", "boot", "image", "convert", "example", "help", "version"),
)
"""Subcommands that do not contact a running master."""

SEE_ALSO = "See lowsuper(8) for the exit status and lowsuper.conf(5) for the configuration.\n"


class UsageError(LowsuperError):
    """The command line is invalid."""

    exit_code = USAGE


class Invocation(Record):
    """A parsed command line: the subcommand, its operands and its options."""

    subcommand: str
    names: tuple[str, ...]
    options: dict[str, str]  # keyed by long name; "" for an option without a value

    def has(self, name: str) -> bool:
        """Return whether an option was given."""
        return name in self.options

    def connect(self, names: Sequence[str] | None = None, *, timeout: float = 0.0) -> Client:
        """Connect to the master that the command line selects; see `client.connect`.

        Args:
            names: Daemon names for choosing among several masters. Default: all operands.
            timeout: Seconds to wait for the master to start.
        """
        from lowsuper import client

        daemon_names = self.names if names is None else names
        target = self.options.get("instance")
        return client.connect(target, daemon_names, patience=timeout, end=self.response_deadline)

    @property
    def timeout(self) -> float | None:
        """The value of --timeout in seconds, or None for no limit."""
        return float(self.options["timeout"]) if "timeout" in self.options else None

    @property
    def deadline(self) -> float | None:
        """The `time.monotonic` value at which --timeout expires if it starts now."""
        from time import monotonic

        return None if self.timeout is None else monotonic() + self.timeout

    @property
    def response_deadline(self) -> float | None:
        """The deadline plus one second, which lets the master report the timeout in detail."""
        return None if self.deadline is None else self.deadline + 1


def exit_code(call: Invocation, error: ClientError) -> int:
    """Return the exit code for a failed request."""
    code = error.code
    if code == "timeout":
        return TIMED_OUT
    if call.subcommand == "status":
        return STATUS_UNKNOWN
    if code == "unknown-name":
        return STATUS_UNKNOWN if call.subcommand.startswith("is-") else NO_SUCH_DAEMON
    return {
        "unknown-verb": UNKNOWN_VERB,
        "not-permitted": NO_PERMISSION,
        "not-running": NOT_RUNNING,
    }.get(code, FAILED)


def print_error(text: str) -> None:
    """Print an error message to standard error."""
    from lowsuper.commands.screen import escape, write

    write("".join(f"lowsuper: {escape(line)}\n" for line in text.split("\n")), fd=2)
