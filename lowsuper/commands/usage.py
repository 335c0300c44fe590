"""`lowsuper --help` and `lowsuper --version`."""

from __future__ import annotations

from collections.abc import Sequence

import lowsuper
from lowsuper.commands.screen import is_terminal
from lowsuper.core.verbs import SUBCOMMANDS
from lowsuper.linux.stdio import write

_TASKS = {
    "See what is running": "status why logs tree list events plot legion instances",
    "Control daemons": "start stop restart try-restart disable enable signal reset-failed adopt",
    "Work inside a daemon": "exec attach",
    "Deploy, upgrade and shut down": "diff apply reload reexec shutdown",
    "Check from a script": "is-healthy is-active is-ready is-failed wait",
    "End the system, if lowsuper-init is PID 1": "poweroff reboot halt kexec",
}


def _format_tasks() -> str:
    lines = []
    for task, names in _TASKS.items():
        lines += ["", f"{task}:"]
        lines += [f"  {name:<14}{SUBCOMMANDS[name].description}" for name in names.split()]
    return "\n".join(lines)


_SYNOPSIS = "usage: lowsuper SUBCOMMAND [ARGUMENT]...\n"

# This part must fit a terminal of 24 lines, together with the next prompt.
_FIRST_STEPS = """\
A process supervisor. Describe the programs that it runs in ./lowsuper.ini:
  [lowsuper]
  edition = 2
  [daemon:redis]
  command = redis-server --bind 127.0.0.1 --port 6380 --save ''
  ready = tcp:6380
  [daemon:memcached]
  command = memcached -l 127.0.0.1 -p 11311 -u nobody
  requires = redis

Then, in that directory:
  lowsuper check                    validate the file; start nothing
  lowsuper run                      supervise the daemons until Ctrl-C
  lowsuper run -d master.log        the same, in the background
  lowsuper status [-w]              show the daemons; -w opens a live dashboard
  lowsuper why NAME                 explain why a daemon is in its current state
  lowsuper logs [-f] NAME           show a daemon's output
  lowsuper start|stop|restart NAME  control a daemon
  lowsuper diff|apply               show or apply the changes in the file
  lowsuper shutdown                 stop the daemons and the supervisor
  lowsuper help KEY                 describe a setting, such as ready
"""

_REFERENCE = f"""\
Each subcommand has --help. Use -n FILE to select a running supervisor.
{_format_tasks()}

Other commands:
  lowsuper [run] FILE.ini           supervise the daemons of another file
  lowsuper run FILE.ini -- COMMAND  run the daemons for as long as a command
  lowsuper example [NAME]           list or print the example configurations
  lowsuper convert FILE             convert another supervisor's configuration
  lowsuper doctor [FILE.ini]        test which features this host supports
  lowsuper image pull|list|prune    fetch, list and delete OCI images
  lowsuper enter FILE|NAME|PID      run a shell or a command in a jail
  lowsuper boot [FILE.ini]          bring up a whole system (for lowsuper-init)
  lowsuper completion SHELL         print a completion script: bash, zsh or fish
  lowsuper help workstation|pytest  name the file of a guide

Every configuration option can also be given on the command line:
  lowsuper --attach-daemon "memcached -p 11311 -u nobody"

Signals: SIGTERM or SIGINT shuts down gracefully, and a second one kills the
daemons. SIGHUP reloads the configuration. SIGUSR1 logs the current state.
Exit status: 0, or the status of a control daemon (128 + N for signal N); 1 if a
hook failed; 78 if the configuration is invalid; 125 if lowsuper itself failed.

See lowsuper(8) and lowsuper.conf(5). lowsuper --version prints the version.
"""

USAGE = f"{_SYNOPSIS}\n{_FIRST_STEPS}\n{_REFERENCE}"


def main(args: Sequence[str]) -> int:
    """Print the version or the usage. An empty command line is an error."""
    if not args:
        _print_usage(2)
        return 2
    if args[0].endswith("version"):
        write(f"lowsuper {lowsuper.__version__}\n")
    else:
        _print_usage(1)
    return 0


def _print_usage(fd: int) -> None:
    """Put the first steps where they are seen: a terminal shows the end, and a pager the start."""
    write(f"{_SYNOPSIS}\n{_REFERENCE}\n{_FIRST_STEPS}" if is_terminal(fd) else USAGE, fd)
