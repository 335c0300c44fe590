"""Measure the CPU time and the memory of a daemon's run, for a scrape of the metrics."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress

from lowsuper.cgroup.leaf import read_at
from lowsuper.core.base.record import Record
from lowsuper.linux import proc
lazy from lowsuper.cgroup.leaf import LeafCgroup
lazy from lowsuper.core.base.units import RunId
lazy from lowsuper.pidfile.smart_run import SmartDaemonRun
lazy from lowsuper.process.daemon_run import DaemonRun

_PAGE = os.sysconf("SC_PAGE_SIZE")
_TICKS = os.sysconf("SC_CLK_TCK")


class Usage(Record):
    """What the processes of one run consume. None is unknown."""

    cpu_seconds: float | None = None
    memory_bytes: int | None = None


class ProcessUsage(Record):
    """The fields of proc_pid_stat(5) about consumption."""

    own_ticks: int
    reaped_ticks: int  # of the descendants that it has waited for
    resident_pages: int


class UsageMeter:
    """Reads a run's cgroup, and /proc for what that does not tell."""

    def __init__(self, runs: Mapping[str, DaemonRun | SmartDaemonRun]) -> None:
        """`runs` is a live view of each daemon's current run."""
        self._runs = runs
        self._peaks: dict[str, tuple[RunId, int]] = {}  # see `_keep_rising`

    def measure(self, name: str) -> Usage:
        """Return the usage of a daemon's current run."""
        run = self._runs.get(name)
        if run is None or run.over:
            return Usage()
        cpu = memory = None
        with suppress(OSError):  # a metric is better absent than wrong
            if (leaf := run.leaf) is not None:
                cpu = _read_cpu_seconds(leaf)
                memory = _read_limited_memory(leaf)
            if cpu is not None and memory is not None:
                return Usage(cpu, memory)
            members = _read_processes(run.members())
            if members and memory is None:
                memory = _PAGE * sum(each.resident_pages for each in members)
            if members and cpu is None:
                ticks = sum(each.own_ticks + each.reaped_ticks for each in members)
                ticks += sum(each.reaped_ticks for each in _read_processes([*run.keepers]))
                cpu = self._keep_rising(name, run.run, ticks) / _TICKS
        return Usage(cpu, memory)

    def _keep_rising(self, name: str, run: RunId, ticks: int) -> int:
        """Hide the loss of a process that nobody has waited for, which would look like a reset."""
        last_run, peak = self._peaks.get(name, (run, 0))
        if last_run == run:
            ticks = max(ticks, peak)
        if len(self._peaks) > 2 * len(self._runs):
            self._peaks = {key: each for key, each in self._peaks.items() if key in self._runs}
        self._peaks[name] = run, ticks
        return ticks


def _read_cpu_seconds(leaf: LeafCgroup) -> float | None:
    words = read_at(leaf.directory_fd, "cpu.stat").split()
    return int(words[1]) / 1e6 if words[:1] == [b"usage_usec"] else None


def _read_limited_memory(leaf: LeafCgroup) -> int | None:
    """Return the memory that counts toward a limit, if there is one; `status` shows the same.

    Without a limit, the controller may be younger than the processes and miss their memory.
    """
    for name in ("memory.max", "memory.high"):
        if read_at(leaf.directory_fd, name).strip().isdigit():
            text = read_at(leaf.directory_fd, "memory.current")
            return int(text) if text else None
    return None


def _read_processes(pids: list[int]) -> list[ProcessUsage]:
    """Omit the processes that have exited or are hidden."""
    found = []
    for pid in pids:
        with suppress(OSError):
            fields = proc.read_file(f"/proc/{pid}/stat").rpartition(")")[2].split()
            user, system, child_user, child_system = map(int, fields[11:15])
            found.append(ProcessUsage(user + system, child_user + child_system, int(fields[21])))
    return found
