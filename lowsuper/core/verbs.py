"""The verbs: the requests of the control protocol and the subcommands that use them.

Request validation, `control-allow`, dispatch, the command line, help, completion and the schema
all read this table. See "Adding code" in docs/design.rst.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Final, Literal

    Access = Literal["read", "write", "owner"]
    OperandCount = Literal["none", "any", "some", "one"]
    RequiredField = Literal["names", "name", "pid", "signal", "argv", "user"]

READ: Final = "read"
WRITE: Final = "write"
OWNER: Final = "owner"  # only for root and the master's owner; `control-allow` cannot grant it

NONE: Final = "none"
ANY: Final = "any"
ONE_OR_MORE: Final = "some"
ONE: Final = "one"


class Verb(Record):
    """A subcommand (if it has a `command`), a request (if it has a `handler`), or both."""

    name: str

    # The subcommand.
    command: str = ""  # MODULE.FUNCTION in the `commands` package
    description: str = ""
    operands: OperandCount = NONE
    options: tuple[str, ...] = ()  # in addition to the common ones; see `commands.subcommands`
    synopsis: str = ""  # of the operands, if they are not just daemon names

    # The request.
    handler: str = ""  # OBJECT.METHOD; see `control.handlers`
    access: Access = WRITE  # `control-allow = USER read` grants the READ requests
    required: tuple[RequiredField, ...] = ()
    outside_jail: bool = False  # `jail.control` handles it, in the method with the verb's name
    uses_files: bool = False  # afterwards, the master or a daemon may read the project's files


def _state_change(name: str, description: str, *options: str, uses_files: bool = True) -> Verb:
    """Define a verb that the master's state machine applies to the named daemons."""
    return Verb(
        name,
        "act.change_state",
        description,
        ONE_OR_MORE,
        ("all", *options),
        handler="commands.change_state",
        required=("names",),
        uses_files=uses_files,
    )


QUERY_VERBS = (
    Verb("hello", handler="queries.hello", access=READ, outside_jail=True),
    Verb("status", "status.status", "show the status of daemons", ANY, ("watch", "memory"),
         handler="queries.status", access=READ),
    Verb("list", "status.names", "list daemon names", ANY),
    Verb("why", "show.why", "explain why daemons are in their current state", ANY,
         handler="queries.explain", access=READ, required=("name",)),
    Verb("logs", "logs.show", "show the output of daemons", ANY,
         ("follow", "lines", "since", "stderr", "both"),
         handler="queries.logs", access=READ, required=("name",)),
    Verb("events", "show.events", "stream events as JSON lines", ANY,
         handler="queries.follow_events", access=READ),
    Verb("tree", "tree.show", "show the process tree of each daemon", ANY),
    Verb("plot", "plot.show", "draw the startup timeline: lowsuper plot > start.svg", ANY),
    Verb("starts", handler="queries.starts", access=READ),
    Verb("legion", "legion.show", "show the nodes and the lord (leader) of each legion (cluster)",
         ANY, ("is-lord",),
         handler="queries.legion", access=READ),
    Verb("wait", "show.wait", "wait until daemons reach a state",
         ONE_OR_MORE, ("running", "ready", "stable", "stopped", "exited", "all"),
         "NAME... [--running|--ready|--stable TIME|--stopped|--exited]",
         handler="queries.wait", access=READ, required=("names",), outside_jail=True),
    Verb("is-active", "show.is_active", "exit 0 if all named daemons are running", ONE_OR_MORE),
    Verb("is-ready", "show.is_ready", "exit 0 if all named daemons are ready", ONE_OR_MORE),
    Verb("is-failed", "show.is_failed", "exit 0 if any named daemon has failed", ONE_OR_MORE),
)  # fmt: skip

DAEMON_VERBS = (
    _state_change("start", "start daemons"),
    _state_change("stop", "stop daemons and keep them stopped", uses_files=False),
    _state_change("restart", "restart daemons", "rolling"),
    _state_change("try-restart", "restart daemons only if they are running"),
    Verb("disable", "act.change_state", "stop daemons and keep them stopped, even after a reboot",
         ONE_OR_MORE, ("all",), handler="disabled.change", required=("names",), outside_jail=True),
    Verb("enable", "act.change_state", "undo disable and start the daemons",
         ONE_OR_MORE, ("all",), handler="disabled.change", required=("names",), outside_jail=True,
         uses_files=True),
    Verb("attach", "attach.attach", "send lines to a daemon's input and follow its output", ONE,
         handler="commands.attach", access=OWNER, required=("name",)),
    Verb("signal", "act.signal", "send a signal to daemons",
         ONE_OR_MORE, ("signal", "all"), "SIGNAL NAME...",
         handler="commands.signal", required=("names", "signal"), uses_files=True),
    Verb("pause", handler="pauses.pause", access=OWNER, required=("names",)),
    Verb("reset-failed", "act.reset", "clear the failure state of daemons", ANY, ("all",),
         handler="commands.change_state", required=("names",)),
    Verb("adopt", "act.adopt", "adopt a running process as a smart (pidfile) daemon",
         ONE_OR_MORE, synopsis="NAME PID",
         handler="commands.adopt", required=("name", "pid")),
    Verb("exec", "execute.execute", "run a command in the context of a daemon",
         ONE_OR_MORE, ("user", "interactive", "tty"), synopsis="NAME [-- COMMAND...]",
         handler="commands.execute", access=OWNER, required=("name", "argv"), uses_files=True),
    # An earlier release would ignore the field `user` of "exec".
    Verb("exec-as", handler="commands.execute", access=OWNER, required=("name", "argv", "user"),
         uses_files=True),
    Verb("image-env", handler="commands.image_env", access=OWNER, required=("pid",),
         outside_jail=True),
)  # fmt: skip

MASTER_VERBS = (
    Verb("reload", "reload.reload",
         "reload the configuration and restart plain daemons, or reload named daemons", ANY,
         handler="reloads.reload", outside_jail=True, uses_files=True),
    Verb("diff", "reload.diff", "show pending configuration changes",
         handler="reloads.diff", outside_jail=True, uses_files=True),
    Verb("apply", "reload.apply", "apply configuration changes, leaving unchanged daemons running",
         handler="reloads.apply", outside_jail=True, uses_files=True),
    Verb("reexec", "act.reexec",
         "upgrade the master to the installed version without stopping daemons", options=("all",),
         handler="commands.reexec", uses_files=True),
    Verb("shutdown", "act.shutdown", "stop the master and its plain daemons", options=("kill",),
         handler="commands.shutdown", outside_jail=True),
    Verb("instances", "show.instances", "list running masters"),
    Verb("completion", "completion.write", "print a completion script for bash, zsh or fish",
         ONE, synopsis="SHELL"),
)  # fmt: skip

SYSTEM_VERBS = (
    Verb("poweroff", "power.end", "shut down and power off the system"),
    Verb("reboot", "power.end", "shut down and reboot the system"),
    Verb("halt", "power.end", "shut down and halt the system"),
    Verb("kexec", "power.end", "shut down and boot the kernel loaded with kexec"),
)

_VERBS = (*QUERY_VERBS, *DAEMON_VERBS, *MASTER_VERBS, *SYSTEM_VERBS)

SUBCOMMANDS = {verb.name: verb for verb in _VERBS if verb.command}
"""The subcommands for a running master, in the order in which the help lists them."""
REQUESTS = {verb.name: verb for verb in _VERBS if verb.handler}
"""The requests of the control protocol."""
