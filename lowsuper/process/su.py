"""Find the programs that su(1) or runuser(1) runs for a daemon, and signal them directly.

These two kill their child two seconds after they get a stop signal, whatever `stop_timeout` says.
"""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.core.base.signals import SIGCONT, SIGINT, SIGSTOP, SIGTERM
from lowsuper.linux import proc
from lowsuper.process import signals
from lowsuper.process.script import base_name, split_shell
lazy from lowsuper.process.signals import ProcessSnapshot, SignalRecipients

_PROGRAMS = ("su", "runuser")


class SuBypass:
    """The stop of a daemon whose main process is su, or a script that waits for su."""

    def __init__(self, servers: list[int], scripts: list[int], signal: int) -> None:
        self._signal = signal
        self._servers = signals.record_members(signal, servers).members
        self._scripts = signals.record_members(signal, scripts).members

    def begin(self, *, group: bool) -> SignalRecipients:
        """Signal the children of su, with `group` also their groups; return the recipients."""
        pids = list(self._servers)
        if group:
            for pid in self._servers:
                pids += signals.find_group_peers(pid, signals.list_descendants(pid))
        recipients = signals.record_members(self._signal, pids)
        self._servers = recipients.members  # su's child may be a shell that dies before its server
        # Otherwise a script would go on to its next command as soon as su has exited.
        signals.signal_snapshots(self._scripts, SIGSTOP)
        signals.signal_snapshots(recipients.members, self._signal)
        signals.signal_snapshots(recipients.members, SIGCONT)
        return recipients

    def is_waiting(self) -> bool:
        """Return whether a script is held, and a signalled process is still running."""
        return bool(self._scripts) and any(map(_is_running, self._servers.items()))

    def finish(self) -> None:
        """Signal and continue the scripts. su exits by itself, after its child."""
        signals.signal_snapshots(self._scripts, _choose_for_script(self._signal))
        signals.signal_snapshots(self._scripts, SIGCONT)


def _choose_for_script(signal: int) -> int:
    """Replace SIGINT, which shells catch even without a trap, and which bash may discard."""
    return SIGTERM if signal == SIGINT else signal


def _is_running(process: tuple[int, ProcessSnapshot]) -> bool:
    pid, snapshot = process
    try:
        stat = proc.stat(pid)
    except OSError:
        return False
    return stat.starttime == snapshot.start and stat.state != "Z"


def find_bypass(pid: int, signal: int) -> SuBypass | None:
    """Return the way past su for a daemon's main process, or None if it is signalled as usual."""
    if _is_ordinary_program(pid):
        return None
    servers: list[int] = []
    scripts: list[int] = []
    with suppress(OSError, ValueError):
        if _leads_to_su(pid, signal, servers, scripts):
            return SuBypass(servers, scripts, signal)
    return None


def _is_ordinary_program(pid: int) -> bool:
    """Return whether a process is certain to be neither su nor a shell, in one system call.

    Counting a daemon's processes would not do, because PAM may move su out of its cgroup.
    """
    try:
        path = os.readlink(f"/proc/{pid}/exe")
    except OSError:
        return False
    name = base_name(path)  # it may have a suffix, as in `su.shadow` and `dash (deleted)`
    return not name.startswith((*_PROGRAMS, "busybox", "toybox")) and "sh" not in name


def _leads_to_su(pid: int, signal: int, servers: list[int], scripts: list[int]) -> bool:
    """Return whether a process is su, or a script that runs only su; add what is on the way.

    Anything else that a script runs may be the server, whose signal must not wait. A script with a
    trap stops its programs itself.
    """
    argv = tuple(proc.read_file(f"/proc/{pid}/cmdline").split("\0")[:-1])
    if argv and base_name(argv[0]) in _PROGRAMS:
        children = proc.list_children(pid)
        servers += children
        return bool(children)
    if not any(split_shell(argv)) or _choose_for_script(signal) in proc.caught_signals(pid):
        return False
    scripts.append(pid)
    children = [each for each in proc.list_children(pid) if proc.stat(each).state != "Z"]
    return bool(children) and all(_leads_to_su(x, signal, servers, scripts) for x in children)
