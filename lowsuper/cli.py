"""The command line: what is asked for, and the exit code.

Options on the command line are the configuration's own, as in uWSGI; only the verbs are ours.
"""

from __future__ import annotations

import os
import sys

import lowsuper
from lowsuper.core.errors import EXIT_OWN_FAILURE, ConfigError, LowsuperError, PlanError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from lowsuper.core.handover import SavedInit
    from lowsuper.master.start import Listener


USAGE = """\
usage: lowsuper [run] FILE.ini [--OPTION [VALUE]]...
       lowsuper [run] --OPTION [VALUE]...
       lowsuper run [FILE.ini] [--timeout TIME] [--strict] [--quiet] [--keep-logs DIR] -- COMMAND...
       lowsuper check FILE.ini [--json] [--exec]
       lowsuper VERB [NAME]... [-n INSTANCE] [--OPTION]...
       lowsuper enter [--user NAME] FILE|NAME|PID [-- COMMAND...]
       lowsuper doctor [FILE.ini] [--json]
       lowsuper boot [FILE.ini]
       lowsuper convert FILE
       lowsuper example [NAME]
       lowsuper help [KEY|OPTION|VERB]
       lowsuper --version | --help

Looks after the daemons of a uWSGI configuration file: starts, restarts, reloads and stops them.

  run      stay in the foreground until the daemons are stopped (the default); with a COMMAND:
           run that when they are ready, then stop them, and end with its exit status
  check    read everything, start nothing, and report every problem
  enter    run a shell or a command in a jail
  doctor   try what this machine lets lowsuper do, and say what to change
  boot     be the master of a whole machine, behind lowsuper-init
  convert  print what a file of uWSGI, supervisord, compose or systemd, or a Procfile, becomes
  example  print one of the configurations that come with lowsuper, or their names

A master that runs is asked, and told what to do, with these; VERB --help says more:
  status list why logs events tree plot legion wait is-active is-ready is-failed
  start stop restart try-restart signal reset-failed adopt
  reload diff apply reexec shutdown instances completion
  poweroff reboot halt kexec, where lowsuper-init is process 1

Every option of a configuration file can be given on the command line:
  lowsuper --attach-daemon "memcached -p 11311 -u nobody"

Signals: SIGTERM and SIGINT stop, a second one kills; SIGHUP reloads; SIGUSR1 prints the state.
Exit status: 0, or that of a control daemon (128 + n for signal n); 1 a hook failed; 78 the
configuration is wrong; 125 lowsuper itself failed.

See lowsuper(8) and lowsuper.conf(5).
"""


def _install_importer() -> None:
    """Use the fast module finder if this Python has the private interfaces that it needs."""
    try:
        from lowsuper import importer
    except ImportError:
        return
    importer.install()


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program with the given arguments, or those of the process; return its exit code."""
    _install_importer()
    if "LOWSUPER_REEXEC" in os.environ:  # the program before this one has left us its daemons
        return _guard(_resume)
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] != ["boot"]:  # which has to make /dev first
        _fill_standard_descriptors()
    return _guard(lambda: _dispatch(words))


def _guard(act: Callable[[], int]) -> int:
    """Return the exit code of what is done, or of what it has failed with, which is said."""
    try:
        return act()
    except (ConfigError, PlanError) as error:
        from lowsuper.config.wording import explain

        for line in explain(error):
            _complain(line)
        return error.exit_code
    except LowsuperError as error:
        _complain(str(error))
        return error.exit_code
    except BrokenPipeError:
        return EXIT_OWN_FAILURE
    except Exception:  # a bug: whoever started us must be able to tell it from a daemon's failure
        import traceback

        traceback.print_exc()
        return EXIT_OWN_FAILURE


def _dispatch(words: list[str]) -> int:  # noqa: C901, PLR0911, PLR0912  # a table
    match words:
        case ["help", word, *_] if word not in ("--help", "-h"):
            from lowsuper.ctl import entry

            return entry.main(words[1:])
        case [] if _is_told_by_environment():
            return _start(words)
        case [] | ["--help" | "-h" | "help", *_]:
            _write(USAGE, 1 if words else 2)
            return 0 if words else 2
        case ["--version" | "version", *_]:
            _write(f"lowsuper {lowsuper.__version__}\n")
            return 0
        case ["check", *rest]:
            from lowsuper.check.command import main as check

            return check(rest)
        case ["doctor", *rest]:
            from lowsuper.check import doctor

            return doctor.main(rest)
        case ["enter", *rest]:
            from lowsuper.jail import enter_command

            return enter_command.main(rest)
        case ["boot", *rest]:
            from lowsuper.init.command import main as boot

            return boot(rest, _serve)
        case ["run", *rest] if "--" in rest or rest[:1] in (["--help"], ["-h"]):
            from lowsuper.run.command import main as run

            return run(rest, _serve)
        case ["convert", *rest] if not _is_file(words[0]):
            from lowsuper.convert.command import main as convert

            return convert(rest)
        case ["example", *rest] if not _is_file(words[0]):
            from lowsuper.ctl import example

            return example.main(rest)
        case ["plot", *_] if _is_file(words[0]):
            return _start(words)
        case _:
            return _ask_or_run(words)


def _write(text: str, fd: int = 1) -> None:
    from lowsuper.linux.stdio import write

    write(text, fd)


def _is_told_by_environment() -> bool:
    """Tell whether variables name a file or a daemon, as images for uWSGI have UWSGI_INI."""
    if not any(name.startswith(("UWSGI_", "LOWSUPER_")) for name in os.environ):
        return False
    from lowsuper.config import arguments, options, text

    for option in arguments.parse_environment(os.environ):
        row = options.find_row(option.name)
        if option.name in text.FORMATS or (row is not None and row.kind in options.DAEMON_KINDS):
            return True
    return False


def _is_file(verb: str) -> bool:
    """Tell whether a file has the name of a verb that is newer than it may be; it is run then."""
    if not os.path.isfile(verb):
        return False
    _complain(f"runs the file {verb} that is here; in another directory {verb} is a command")
    return True


def _ask_or_run(words: list[str]) -> int:
    """Ask a running master if there is a verb for that, else be one."""
    if words[0] == "run":
        try:
            return _start(words[1:])
        except ConfigError as error:
            if _lacks_dashes(words[1:], error):
                _complain(
                    "run: a command to run with daemons stands behind --: run FILE -- COMMAND"
                )
            raise
    # A configuration file has a dot or a slash: then nothing need be loaded that knows the verbs.
    if any(word.replace("-", "").isalpha() and not word.startswith("-") for word in words):
        from lowsuper.ctl import main as ctl

        code = ctl.main(words)
        if code is not None:
            return code
    return _start(words)


def _lacks_dashes(words: list[str], error: ConfigError) -> bool:
    """Tell whether what makes no sense may be meant for `run FILE -- COMMAND`."""
    wrong = {each.origin.key for each in error.problems if each.origin.file == "command line"}
    if not wrong.isdisjoint(("--timeout", "--keep-logs", "--quiet", "-q")):
        return True
    # Behind a file stands an option, another file or, by mistake, the command.
    files = [word for word in words[:2] if not word.startswith("-")]
    return bool(wrong) and len(files) == 2 and not os.path.exists(files[1])


def _start(words: Sequence[str], teller: Listener | None = None) -> int:
    from lowsuper.master.start import start_master

    return start_master(list(words), teller)


def _resume() -> int:
    from lowsuper.master.resume import main as resume

    def resume_init(saved: SavedInit) -> Listener:
        """Restore the channel to lowsuper-init, in the dry run of a `lowsuper boot` master."""
        from lowsuper.init.channel import Channel

        return Channel.resume(saved)

    return resume("LOWSUPER_REEXEC", resume_init)


def _serve(arguments: Sequence[str], teller: Listener) -> int:
    """Be the master behind the process that runs a command, or behind lowsuper-init."""
    _fill_standard_descriptors()
    return _guard(lambda: _start(arguments, teller))


def _fill_standard_descriptors() -> None:
    """See that 0, 1 and 2 are open: what is opened next must not become a daemon's output."""
    fd = os.open("/dev/null", os.O_RDWR)
    while fd <= 2:
        fd = os.open("/dev/null", os.O_RDWR)
    os.close(fd)


def _complain(text: str) -> None:
    # Not sys.stderr, which is None if 2 was closed.
    os.write(2, f"lowsuper: {text}\n".encode("utf-8", "backslashreplace"))
