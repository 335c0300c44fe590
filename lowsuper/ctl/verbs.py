"""The table of verbs, with their options and what does the work; the help comes from it."""

from __future__ import annotations

from lowsuper.core.errors import LowsuperError
from lowsuper.core.options import HELP, OptionSpec
from lowsuper.core.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.client import Client, ClientError


# Exit codes: the init scripts' (LSB), and that of timeout(1).
FAILED, USAGE, UNKNOWN_VERB, NO_PERMISSION, NO_SUCH_DAEMON, NOT_RUNNING = 1, 2, 3, 4, 5, 7
STATUS_DEAD_WITH_PIDFILE, STATUS_NOT_RUNNING, STATUS_UNKNOWN = 1, 3, 4
TIMED_OUT, INTERRUPTED, BROKEN_PIPE = 124, 130, 141

# How many names a verb takes.
NONE, ANY, SOME, ONE = "none", "any", "some", "one"


class Verb(Record):
    """A verb."""

    group: str
    function: str  # MODULE.FUNCTION of this package: (Call) -> exit code
    text: str  # what it does, in a few words
    names: str = NONE
    words: str = ""  # what is written behind it, where that is not NAME
    switches: tuple[str, ...] = ()


COMMON = (
    OptionSpec("instance", "n", "NAME", "the master of this name, configuration file or socket"),
    OptionSpec("json", "", "", "one JSON object for programs"),
    OptionSpec("quiet", "q", "", "print nothing but errors"),
    OptionSpec("timeout", "", "TIME", "wait no longer than that (exit status 124)"),
    OptionSpec("no-block", "", "", "do not wait until it is done"),
    OptionSpec("color", "", "WHEN", "auto, always or never"),
    HELP,
)
"""Options that every verb takes; where one means nothing it does nothing."""

SWITCHES = (
    OptionSpec("watch", "w", "", "show it again whenever something happens"),
    OptionSpec("memory", "m", "", "memory, too, where many daemons are not shown on a terminal"),
    OptionSpec("all", "a", "", "all daemons; with reexec all masters"),
    OptionSpec("follow", "f", "", "go on with what is written from now on"),
    OptionSpec("lines", "n", "N", "the last N lines"),
    OptionSpec("signal", "s", "SIGNAL", "name or number"),
    OptionSpec("running", "", "", "until it runs"),
    OptionSpec("ready", "", "", "until it is ready (the default)"),
    OptionSpec("stopped", "", "", "until nothing of it is left"),
    OptionSpec("exited", "", "", "until it has ended once more"),
    OptionSpec("kill", "", "", "at once, with SIGKILL"),
    OptionSpec("is-lord", "", "", "exit status 0 if this node is the lord of all of them, else 1"),
)
"""Options of some verbs. A letter that a common one has, too, is the verb's behind the verb."""

LOOK, STEER, MASTER, MACHINE = "Look", "Steer", "Master", "Machine"

VERBS = {
    "status": Verb(
        LOOK, "status.status", "the daemons in a table", ANY, switches=("watch", "memory")
    ),
    "list": Verb(LOOK, "status.names", "the names of the daemons", ANY),
    "why": Verb(LOOK, "show.why", "what happened to daemons, and what comes next", ANY),
    "logs": Verb(LOOK, "show.logs", "what they wrote", ANY, switches=("follow", "lines")),
    "events": Verb(LOOK, "show.events", "what happens, one JSON object a line", ANY),
    "tree": Verb(LOOK, "tree.show", "the processes of each daemon", ANY),
    "plot": Verb(LOOK, "plot.show", "the start as a chart: lowsuper plot > start.svg", ANY),
    "legion": Verb(
        LOOK,
        "legion.show",
        "the nodes of each legion, and the lord",
        ANY,
        switches=("is-lord",),
    ),
    "wait": Verb(
        LOOK,
        "show.wait",
        "wait for daemons",
        SOME,
        "NAME... [--running|--ready|--stopped|--exited]",
        ("running", "ready", "stopped", "exited", "all"),
    ),
    "is-active": Verb(LOOK, "show.is_active", "exit status 0 if all of them run", SOME),
    "is-ready": Verb(LOOK, "show.is_ready", "exit status 0 if all of them are ready", SOME),
    "is-failed": Verb(LOOK, "show.is_failed", "exit status 0 if one of them was given up", SOME),
    "start": Verb(STEER, "act.start", "start daemons", SOME, switches=("all",)),
    "stop": Verb(STEER, "act.stop", "stop daemons, and keep them down", SOME, switches=("all",)),
    "restart": Verb(STEER, "act.restart", "stop daemons, and start them", SOME, switches=("all",)),
    "try-restart": Verb(STEER, "act.try_restart", "the same if they run", SOME, switches=("all",)),
    "signal": Verb(STEER, "act.signal", "send a signal", SOME, "SIGNAL NAME...", ("signal", "all")),
    "reset-failed": Verb(STEER, "act.reset", "forget failures", ANY, switches=("all",)),
    "adopt": Verb(STEER, "act.adopt", "take a process for a smart daemon", SOME, "NAME PID"),
    "reload": Verb(
        MASTER, "act.reload", "read the configuration again; of daemons: have them do it", ANY
    ),
    "diff": Verb(MASTER, "act.diff", "what a reload would change"),
    "apply": Verb(MASTER, "act.apply", "change what differs, and leave the rest running"),
    "reexec": Verb(
        MASTER, "act.reexec", "become the installed release; the daemons run on", switches=("all",)
    ),
    "shutdown": Verb(MASTER, "act.shutdown", "stop everything", switches=("kill",)),
    "instances": Verb(MASTER, "show.instances", "the masters that run"),
    "completion": Verb(
        MASTER, "completion.write", "a script that completes all this in a shell", ONE, "SHELL"
    ),
    "poweroff": Verb(MACHINE, "power.end", "stop everything, and switch the machine off"),
    "reboot": Verb(MACHINE, "power.end", "stop everything, and start the machine again"),
    "halt": Verb(MACHINE, "power.end", "stop everything, and leave the machine on"),
    "kexec": Verb(MACHINE, "power.end", "stop everything, and start the kernel that is loaded"),
}
"""All verbs, in the order of the help."""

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
"""What other supervisors call our verbs."""

OTHER_VERBS = (
    *("run", "check", "enter", "doctor", "boot", "convert", "example", "help", "version"),
)
"""Those that ask no master."""

SEE_ALSO = "See lowsuper(8) for the exit status and lowsuper.conf(5) for the configuration.\n"


class UsageError(LowsuperError):
    """What was typed is not understood."""

    exit_code = USAGE


class Call(Record):
    """One verb as it was typed."""

    verb: str
    names: tuple[str, ...]
    options: dict[str, str]  # by long name; "" where nothing follows

    def has(self, name: str) -> bool:
        """Return whether an option was given."""
        return name in self.options

    def connect(self, names: Sequence[str] | None = None, *, patience: float = 0.0) -> Client:
        """Connect to the master that is meant: see `client.connect`.

        Args:
            names: of daemons, by which it is found among several; None: all names are such.
            patience: seconds for a master that is just being started.
        """
        from lowsuper import client

        wanted = self.names if names is None else names
        target = self.options.get("instance")
        return client.connect(target, wanted, patience=patience, end=self.last)

    @property
    def timeout(self) -> float | None:
        """The seconds that may be waited for; None: any number of them."""
        return float(self.options["timeout"]) if "timeout" in self.options else None

    @property
    def end(self) -> float | None:
        """The same as a point in time, of `time.monotonic`, if it begins now."""
        from time import monotonic

        return None if self.timeout is None else monotonic() + self.timeout

    @property
    def last(self) -> float | None:
        """The same for a master that does not answer; one that does says itself what was late."""
        return None if self.end is None else self.end + 1


def exit_code(call: Call, error: ClientError) -> int:
    """Return the exit code for a request that failed."""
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
    """Write a line to standard error."""
    from lowsuper.ctl.screen import clean, write

    write("".join(f"lowsuper: {clean(line)}\n" for line in text.split("\n")), fd=2)
