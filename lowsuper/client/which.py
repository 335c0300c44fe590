"""Which master is meant, of those that run."""

from __future__ import annotations

import os
from time import CLOCK_BOOTTIME, clock_gettime, monotonic, sleep

from lowsuper.client.line import ClientError, NoMasterError, UnknownNameError
from lowsuper.client.master import Client
from lowsuper.linux import proc

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.control.running import Instance

NEW = 3.0  # seconds for which a master that has begun may have no socket yet
PAUSE = 0.03  # seconds between two looks whether there is one


def connect(
    target: str | None = None,
    names: Sequence[str] = (),
    *,
    patience: float = 0.0,
    end: float | None = None,
) -> Client:
    """Connect to a running master; the caller closes the client, or uses it in a `with`.

    Args:
        target: the name of an instance, its configuration file (a word with a slash or .ini at its
            end), or the path of its control socket. None: what LOWSUPER_SOCKET or else
            LOWSUPER_INSTANCE says, else the only one that runs, or the only one of several that
            has the daemons, or whose file is in the working directory.
        names: of the daemons that it is about, if it is about any.
        patience: seconds for a master that is just being started; 0: it must be there.
        end: on the clock of `time.monotonic`, when no answer is waited for any more; None: each has
            its own time.

    Raises:
        NoMasterError: it does not run, or none or several do; the message lists those that do.
        UnknownNameError: of several none has these daemons.
        NotPermittedError: its socket may not be used by this user.
    """
    last = monotonic() + patience
    while True:
        try:
            found = find_masters(target)
            one = found[0] if len(found) == 1 else _choose(found, names, target, end)
            return connect_instance(one, end)
        except NoMasterError as error:
            if error.code != "no-master" or monotonic() >= last:
                raise
        sleep(PAUSE)  # nothing tells of a directory that is not there yet


def find_masters(target: str | None = None) -> list[Instance]:
    """Return the masters that may be meant, at least one.

    Args:
        target: as in `connect`.

    Raises:
        NoMasterError: there is none.
    """
    if target is None:
        path, target = os.environ.get("LOWSUPER_SOCKET"), os.environ.get("LOWSUPER_INSTANCE")
        if path:
            return [_at_socket(path)]
    if target and ("/" in target or target.endswith(".ini")):
        return _find_by_path(target)
    found = list_instances()
    if not target:
        if not found:
            raise NoMasterError("no-master", "no master runs")
        return found
    named = [each for each in found if each.name == target]
    if not named:
        raise NoMasterError("no-master", f"no master {target} runs{_alternatives(target)}")
    return named[:1]


def list_instances() -> list[Instance]:
    """Return the masters that run: `name`, `pid`, `file`, and the path of the `socket`.

    Those of the user who asks come first, then those of root's that others may talk to.
    """
    from lowsuper.control import running

    found = running.find_instances()
    for directory in running.find_others(os.environ):
        found += running.find_instances(directory)
    if os.geteuid() and not os.environ.get(running.VARIABLE):
        roots = running.find_instances(running.ROOTS_DIRECTORY)
        found += [each for each in roots if each.socket and os.access(each.socket, os.W_OK)]
    return found


def _at_socket(path: str) -> Instance:
    from lowsuper.control.running import Instance

    return Instance("", 0, "", path)


def _find_by_path(path: str) -> list[Instance]:
    from stat import S_ISSOCK

    from lowsuper.control import running

    try:
        if S_ISSOCK(os.stat(path).st_mode):
            return [_at_socket(path)]
    except OSError:
        pass  # a file that was removed may still be run
    found = running.select(list_instances(), path)
    if not found:
        raise NoMasterError("no-master", f"no master runs {path}{_alternatives('')}")
    return found


def _choose(
    found: list[Instance], names: Sequence[str], target: str | None, end: float | None
) -> Instance:
    """Return the one of several masters that is meant."""
    # The second `run` of a file is called NAME-PID, and its command has LOWSUPER_SOCKET.
    found = [each for each in found if not each.name.endswith(f"-{each.pid}")] or found
    if len(found) > 1 and names and "*" not in names:
        found = _find_owners(found, names, end)
    if len(found) > 1:
        here = os.getcwd()
        found = [each for each in found if os.path.dirname(each.file) == here] or found
    if len(found) > 1:
        what = f"run {target}" if target else f"have {', '.join(names)}" if names else "run"
        words = f"several masters {what}; choose one with -n NAME:\n{_table(found)}"
        raise NoMasterError("several-masters", words)
    return found[0]


def _find_owners(found: list[Instance], names: Sequence[str], end: float | None) -> list[Instance]:
    """Return the masters that have all of these daemons.

    Raises:
        ClientError: there is none.
    """
    owners: list[Instance] = []
    problem: ClientError | None = None
    for each in found:
        try:
            with connect_instance(each, end) as master:
                master.request("status", names=list(names))
            owners.append(each)
        except UnknownNameError:
            problem = UnknownNameError("unknown-name", f"no master has {' and '.join(names)}")
        except ClientError as error:
            problem = problem or error
    if not owners and problem is not None:
        raise problem
    return owners


def connect_instance(found: Instance, end: float | None = None) -> Client:
    """Connect to a master that was found; `end` and the errors are those of `connect`."""
    last = monotonic() + NEW
    while monotonic() < last and _is_new(found.pid):
        # It has the lock already; the first daemons do not wait for the socket, whose file may be
        # there before somebody listens, or be that of a master before.
        if found.socket:
            try:
                return Client(found.socket, found.name, end=end)
            except NoMasterError:
                pass
        sleep(0.01)
        found = next((each for each in list_instances() if each.pid == found.pid), found)
    if not found.socket:
        who = f"the master {found.name} (pid {found.pid})"
        text = f"{who} has no control socket where it is looked for; name it with LOWSUPER_SOCKET"
        raise NoMasterError("no-master", text)
    return Client(found.socket, found.name, end=end)


def _is_new(pid: int) -> bool:
    """Tell whether a process has begun only just now."""
    try:
        ticks = proc.stat(pid).starttime
    except OSError:
        return False
    return clock_gettime(CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK") < NEW


def _alternatives(target: str) -> str:
    found = list_instances()
    if not found:
        return "; none does"
    from lowsuper.core.units import nearest_name

    near = nearest_name(target, [each.name for each in found])
    hint = f"; did you mean {near}?" if near else "; there are:"
    return f"{hint}\n{_table(found)}"


def _table(found: list[Instance]) -> str:
    width = max(len(each.name) for each in found)
    return "\n".join(
        f"  {each.name:<{width}}  pid {each.pid or '?'}  {each.file}".rstrip() for each in found
    )
