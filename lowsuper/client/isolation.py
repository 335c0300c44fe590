"""Undo what a test has done to the daemons of a launched master."""

from __future__ import annotations

from time import monotonic, sleep

from lowsuper.client.connection import ClientError
from lowsuper.core.base.errors import suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from lowsuper.client.crashes import CrashMonitor
    from lowsuper.client.daemon import Daemon
    from lowsuper.client.master import Client

SERVING_STATES = ("ready", "running", "listening")
EXPECTED_STATES = (*SERVING_STATES, "starting", "backoff")
EXIT_TIMEOUT = 3.0  # seconds for a signalled daemon to exit, before it is restarted
POLL_INTERVAL = 0.02


def list_expected(master: Client) -> list[str]:
    """Return the daemons that are meant to be running now, other than jobs."""
    with suppress(ClientError, OSError), master.open_another() as connection:
        daemons = connection.status().values()
        return [d.name for d in daemons if d.state in EXPECTED_STATES and d.type != "oneshot"]
    return []


def restore(master: Client, monitor: CrashMonitor, names: list[str], timeout: float) -> None:
    """Make the named daemons ready again. The monitor must have just been polled.

    Raises:
        ClientError: A daemon did not become ready.
    """
    for pause in list(master.pauses):
        pause.end()
    with master.open_another() as connection:
        daemons = _settle_signals(connection, monitor, names, timeout)
        if down := [each.name for each in daemons if each.state not in SERVING_STATES]:
            connection.start(down, timeout=timeout)
        daemons = _select(connection, names)
        if unready := [d.name for d in daemons if not d.ready and d.state != "listening"]:
            connection.wait(unready, timeout=timeout)


def _select(master: Client, names: list[str]) -> list[Daemon]:
    """Return the status of those daemons that the test has not removed."""
    return [each for name, each in master.status().items() if name in names]


def _settle_signals(
    master: Client, monitor: CrashMonitor, names: list[str], timeout: float
) -> list[Daemon]:
    """Undo stop signals and let fatal signals take effect; return the resulting status."""
    daemons = _select(master, names)
    for each in daemons:
        if each.pid and (monitor.is_suspended(each.pid) or _is_stopped(master, each.pid)):
            with suppress(ClientError):  # it may just have exited
                master.signal(each.name, "CONT")
    # The master still reports a daemon as ready while a fatal signal is on its way.
    dying = {each.pid for each in daemons if each.pid and monitor.is_dying(each.pid)}
    deadline = monotonic() + EXIT_TIMEOUT
    while survivors := [each.name for each in daemons if each.pid in dying and each.is_active]:
        if monotonic() >= deadline:
            master.restart(survivors, timeout=timeout)
            dying.clear()
        sleep(POLL_INTERVAL)
        daemons = _select(master, names)
    return daemons


def _is_stopped(master: Client, pid: int) -> bool:
    """Return whether a local process is stopped, as after `os.kill` with SIGSTOP."""
    with suppress(OSError), open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b") ")[2].startswith(b"T") and master.sees(master.hello())
    return False
