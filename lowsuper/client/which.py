"""Find running masters and select the one to connect to."""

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

NEW = 3.0  # seconds during which a new master may not have a control socket yet
PAUSE = 0.03  # seconds between connection attempts


def connect(
    target: str | None = None,
    names: Sequence[str] = (),
    *,
    patience: float = 0.0,
    end: float | None = None,
) -> Client:
    """Connect to a running master. Close the client, or use it as a context manager.

    Args:
        target: An instance name, a configuration file (containing a slash or ending in .ini) or the
            path of a control socket. Defaults to LOWSUPER_SOCKET, then LOWSUPER_INSTANCE, then the
            only running master. Among several masters, the one that has all of `names` is chosen,
            and then the one whose configuration file is in the working directory.
        names: Daemon names, used to choose among several masters.
        patience: Seconds to wait for the master to start.
        end: Deadline for all requests, as a `time.monotonic` value. If None, only per-request
            timeouts apply.

    Raises:
        NoMasterError: No master or more than one matches. The message lists the candidates.
        UnknownNameError: Several masters are running, but none has all of `names`.
        NotPermittedError: The user lacks permission to use the control socket.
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
        sleep(PAUSE)  # poll, because the runtime directory may not exist yet


def find_masters(target: str | None = None) -> list[Instance]:
    """Return the running masters that match `target` (see `connect`).

    Raises:
        NoMasterError: No master matches.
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
            raise NoMasterError("no-master", "no master is running")
        return found
    named = [each for each in found if each.name == target]
    if not named:
        raise NoMasterError("no-master", f"master {target} is not running{_alternatives(target)}")
    return named[:1]


def list_instances() -> list[Instance]:
    """Return the running masters, each with `name`, `pid`, `file` and `socket` attributes.

    The current user's masters come first, followed by root's masters that the user can access.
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
        pass  # a master may still be running a file that was deleted
    found = running.select(list_instances(), path)
    if not found:
        raise NoMasterError("no-master", f"no master is running {path}{_alternatives('')}")
    return found


def _choose(
    found: list[Instance], names: Sequence[str], target: str | None, end: float | None
) -> Instance:
    """Select one of several masters by daemon names, then by working directory."""
    # Additional runs of the same file are named NAME-PID. Skip them: their commands find them
    # through LOWSUPER_SOCKET.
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
    """Return the masters that have all the named daemons.

    Raises:
        ClientError: No such master exists.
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
    """Connect to a discovered master. See `connect` for the deadline and exceptions."""
    last = monotonic() + NEW
    while monotonic() < last and _is_new(found.pid):
        # A new master takes its lock and starts daemons before it listens. Until then the socket
        # file may be missing, not yet listening, or left over from an earlier master.
        if found.socket:
            try:
                return Client(found.socket, found.name, end=end)
            except NoMasterError:
                pass
        sleep(0.01)
        found = next((each for each in list_instances() if each.pid == found.pid), found)
    if not found.socket:
        who = f"master {found.name} (pid {found.pid})"
        text = f"cannot find the control socket of {who}; set LOWSUPER_SOCKET to its path"
        raise NoMasterError("no-master", text)
    return Client(found.socket, found.name, end=end)


def _is_new(pid: int) -> bool:
    """Return whether a process started less than STARTUP_GRACE seconds ago."""
    try:
        ticks = proc.stat(pid).starttime
    except OSError:
        return False
    return clock_gettime(CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK") < NEW


def _alternatives(target: str) -> str:
    found = list_instances()
    if not found:
        return "; no other master was found"
    from lowsuper.core.units import nearest_name

    near = nearest_name(target, [each.name for each in found])
    hint = f"; did you mean {near}?" if near else "; running masters:"
    return f"{hint}\n{_table(found)}"


def _table(found: list[Instance]) -> str:
    width = max(len(each.name) for each in found)
    return "\n".join(
        f"  {each.name:<{width}}  pid {each.pid or '?'}  {each.file}".rstrip() for each in found
    )
