"""Definitions of the control subcommands: options, handlers, help texts and exit codes."""

from __future__ import annotations

from lowsuper.core.errors import LowsuperError
from lowsuper.core.options import HELP, OptionSpec
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.client import Client, ClientError


# Exit codes follow LSB init scripts and timeout(1).
FAILED, USAGE, UNKNOWN_VERB, NO_PERMISSION, NO_SUCH_DAEMON, NOT_RUNNING = 1, 2, 3, 4, 5, 7
STATUS_DEAD_WITH_PIDFILE, STATUS_NOT_RUNNING, STATUS_UNKNOWN = 1, 3, 4
TIMED_OUT, INTERRUPTED, BROKEN_PIPE = 124, 130, 141

# The number of names that a subcommand accepts.
NONE, ANY, SOME, ONE = "none", "any", "some", "one"


class Verb(Record):
    """Definition of a control subcommand."""

    function: str  # handler, as MODULE.FUNCTION in this package: (Invocation) -> exit code
    text: str  # one-line description
    names: str = NONE
    words: str = ""  # operand synopsis, if it differs from the default
    switches: tuple[str, ...] = ()


COMMON = (
    OptionSpec("instance", "n", "NAME", "select the master by name, configuration file or socket"),
    OptionSpec("json", "", "", "print the result as JSON"),
    OptionSpec("quiet", "q", "", "print only errors"),
    OptionSpec("timeout", "", "TIME", "maximum time to wait (exit status 124 on timeout)"),
    OptionSpec("no-block", "", "", "do not wait for the operation to finish"),
    OptionSpec("color", "", "WHEN", "use color: auto, always or never"),
    HELP,
)
"""Options that every subcommand accepts. They are ignored where they do not apply."""

SWITCHES = (
    OptionSpec("watch", "w", "", "update the table continuously"),
    OptionSpec("memory", "m", "", "show memory usage even in piped output of over 200 daemons"),
    OptionSpec("all", "a", "", "select all daemons (reexec: all masters)"),
    OptionSpec("follow", "f", "", "keep printing new output"),
    OptionSpec("lines", "n", "N", "show the last N lines"),
    OptionSpec("signal", "s", "SIGNAL", "signal to send, by name or number"),
    OptionSpec("running", "", "", "wait until the daemons are running"),
    OptionSpec("ready", "", "", "wait until the daemons are ready (default)"),
    OptionSpec("stopped", "", "", "wait until the daemons have no processes left"),
    OptionSpec("exited", "", "", "wait for the next exit of each daemon"),
    OptionSpec("kill", "", "", "send SIGKILL instead of stopping gracefully"),
    OptionSpec("is-lord", "", "", "exit 0 if this node is lord of all selected legions, else 1"),
)
"""Subcommand-specific options. After the subcommand, their letters override the common ones."""


VERBS = {
    "status": Verb(
        "status.status", "show the status of daemons", ANY, switches=("watch", "memory")
    ),
    "list": Verb("status.names", "list daemon names", ANY),
    "why": Verb("show.why", "explain why daemons are in their current state", ANY),
    "logs": Verb("show.logs", "show the output of daemons", ANY, switches=("follow", "lines")),
    "events": Verb("show.events", "stream events as JSON lines", ANY),
    "tree": Verb("tree.show", "show the process tree of each daemon", ANY),
    "plot": Verb("plot.show", "draw the startup timeline: lowsuper plot > start.svg", ANY),
    "legion": Verb(
        "legion.show",
        "show the nodes and the lord (leader) of each legion (cluster)",
        ANY,
        switches=("is-lord",),
    ),
    "wait": Verb(
        "show.wait",
        "wait until daemons reach a state",
        SOME,
        "NAME... [--running|--ready|--stopped|--exited]",
        ("running", "ready", "stopped", "exited", "all"),
    ),
    "is-active": Verb("show.is_active", "exit 0 if all named daemons are running", SOME),
    "is-ready": Verb("show.is_ready", "exit 0 if all named daemons are ready", SOME),
    "is-failed": Verb("show.is_failed", "exit 0 if any named daemon has failed", SOME),
    "start": Verb("act.start", "start daemons", SOME, switches=("all",)),
    "stop": Verb("act.stop", "stop daemons and keep them stopped", SOME, switches=("all",)),
    "restart": Verb("act.restart", "restart daemons", SOME, switches=("all",)),
    "try-restart": Verb(
        "act.try_restart",
        "restart daemons only if they are running",
        SOME,
        switches=("all",),
    ),
    "signal": Verb(
        "act.signal", "send a signal to daemons", SOME, "SIGNAL NAME...", ("signal", "all")
    ),
    "reset-failed": Verb("act.reset", "clear the failure state of daemons", ANY, switches=("all",)),
    "adopt": Verb(
        "act.adopt", "adopt a running process as a smart (pidfile) daemon", SOME, "NAME PID"
    ),
    "reload": Verb(
        "act.reload",
        "reload the configuration and restart plain daemons, or reload the named daemons",
        ANY,
    ),
    "diff": Verb("act.diff", "show pending configuration changes"),
    "apply": Verb("act.apply", "apply configuration changes, leaving unchanged daemons running"),
    "reexec": Verb(
        "act.reexec",
        "upgrade the master to the installed version without stopping daemons",
        switches=("all",),
    ),
    "shutdown": Verb("act.shutdown", "stop the master and its plain daemons", switches=("kill",)),
    "instances": Verb("show.instances", "list running masters"),
    "completion": Verb(
        "completion.write", "print a completion script for bash, zsh or fish", ONE, "SHELL"
    ),
    "poweroff": Verb("power.end", "shut down and power off the system"),
    "reboot": Verb("power.end", "shut down and reboot the system"),
    "halt": Verb("power.end", "shut down and halt the system"),
    "kexec": Verb("power.end", "shut down and boot the kernel loaded with kexec"),
}
"""All control subcommands, in the order in which the help lists them."""

ELSEWHERE = {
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

OTHER_VERBS = (
    *("run", "check", "enter", "doctor", "boot", "convert", "example", "help", "version"),
)
"""Subcommands that do not contact a running master."""

SEE_ALSO = "See lowsuper(8) for the exit status and lowsuper.conf(5) for the configuration.\n"


class UsageError(LowsuperError):
    """The command line is invalid."""

    exit_code = USAGE


class Call(Record):
    """A parsed command line: the subcommand, its operands and its options."""

    verb: str
    names: tuple[str, ...]
    options: dict[str, str]  # keyed by long name; "" for an option without a value

    def has(self, name: str) -> bool:
        """Return whether an option was given."""
        return name in self.options

    def connect(self, names: Sequence[str] | None = None, *, patience: float = 0.0) -> Client:
        """Connect to the master that the command line selects; see `client.connect`.

        Args:
            names: Daemon names for choosing among several masters. Default: all operands.
            timeout: Seconds to wait for the master to start.
        """
        from lowsuper import client

        wanted = self.names if names is None else names
        target = self.options.get("instance")
        return client.connect(target, wanted, patience=patience, end=self.last)

    @property
    def timeout(self) -> float | None:
        """The value of --timeout in seconds, or None for no limit."""
        return float(self.options["timeout"]) if "timeout" in self.options else None

    @property
    def end(self) -> float | None:
        """The `time.monotonic` value at which --timeout expires if it starts now."""
        from time import monotonic

        return None if self.timeout is None else monotonic() + self.timeout

    @property
    def last(self) -> float | None:
        """The deadline plus one second, which lets the master report the timeout in detail."""
        return None if self.end is None else self.end + 1


def exit_code(call: Call, error: ClientError) -> int:
    """Return the exit code for a failed request."""
    code = error.code
    if code == "timeout":
        return TIMED_OUT
    if call.verb == "status":
        return STATUS_UNKNOWN
    if code == "unknown-name":
        return STATUS_UNKNOWN if call.verb.startswith("is-") else NO_SUCH_DAEMON
    return {
        "unknown-verb": UNKNOWN_VERB,
        "not-permitted": NO_PERMISSION,
        "not-running": NOT_RUNNING,
    }.get(code, FAILED)


def complain(text: str) -> None:
    """Print an error message to standard error."""
    from lowsuper.ctl.screen import clean, write

    write("".join(f"lowsuper: {clean(line)}\n" for line in text.split("\n")), fd=2)
