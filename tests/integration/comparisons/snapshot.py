"""What an outsider sees of a master in a sandbox, without the numbers that differ between runs."""

from __future__ import annotations

import os
import re
import stat
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from tests.integration.comparisons.configurations import belongs_to
from tests.integration.comparisons.sandbox import HOME

Snapshot = dict[str, object]
"""Facts by names such as "process /bin/sleep 100000: Uid" and "file out/log: mode"."""

_STATUS_LINES = ("Uid", "Gid", "Groups", "Umask", "CapEff", "CapBnd", "CapAmb", "NoNewPrivs")
_DAEMON_STATUS_LINES = ("Seccomp", "SigIgn", "SigBlk")
_REPORT_FIELDS = (
    *("state", "ready", "uid", "gid", "current_uid", "current_gid", "kill_domain", "blocked_by"),
    *("rollout", "smart", "pidfile", "type", "requires", "command", "disabled"),
)
HISTORY_FIELDS = ("run", "restarts")
_RUN_VARIABLES = (
    "LISTEN_PID",
    "WATCHDOG_PID",
    "PARENT_LOWSUPER",
    "NOTIFY_SOCKET",
    "CREDENTIALS_DIRECTORY",
)
# Other programs on the host mount and unmount below such directories as /tmp.
_COMPARED_MOUNTS = re.compile(f"(/dev|/proc|/sys/fs|/var)?/[^/]*|/run/user|{HOME}.*")
_LISTENING = {"tcp": "0A", "unix": "00010000"}  # in the fourth column of /proc/net


def take_snapshot(status: dict) -> Snapshot:
    """Describe the sandbox, given the master's `status --json`. Raise OSError if it changes."""
    master = status["instance"]["pid"]
    daemons = {}
    facts: Snapshot = {"phase": status["instance"]["phase"]}
    facts["problems"] = sorted(each["reason"] for each in status["problems"])
    for report in status["daemons"]:
        daemons[report["pid"]] = report["name"]
        for field in (*_REPORT_FIELDS, *HISTORY_FIELDS):
            facts[f"status {report['name']}: {field}"] = report[field]
    sockets = _list_sockets()
    for address, count in Counter(sockets.values()).items():
        facts[f"socket {address}: count"] = count
    for name, value in _describe_master(Path(f"/proc/{master}")).items():
        facts[f"master: {name}"] = value
    for label, process in _list_programs(master).items():
        for name, value in _describe_program(process, sockets).items():
            facts[f"process {label}: {name}"] = value
    return facts | _describe_files(master, daemons)


def list_processes() -> list[Path]:
    """Return the /proc directories of the living processes, except the sandbox's own two."""
    processes = (x for x in Path("/proc").iterdir() if x.name.isdigit() and int(x.name) > 2)
    return [each for each in processes if _read_status(each)["State"][0] not in "ZX"]


def is_idle() -> bool:
    """Return whether every process waits for an event, and none merely for a processor."""
    return all(_read_status(each)["State"][0] == "S" for each in list_processes())


def compare(
    expected: Snapshot, found: Snapshot, is_exempt: Callable[[str], object] = lambda _: False
) -> list[str]:
    """Return a line for each fact that differs."""
    return [
        f"{name}: expected {expected.get(name)!r}, found {found.get(name)!r}"
        for name in sorted(expected.keys() | found.keys())
        if expected.get(name) != found.get(name) and not is_exempt(name)
    ]


def is_unused_log(name: str, facts: Snapshot) -> bool:
    """Return whether a fact concerns a log that only the next run of its daemon may create."""
    match = re.match(r"file .*/(\w)_log", name)
    return bool(match) and not any(
        x.startswith("process") and belongs_to(match[1], x) for x in facts
    )


def _read_status(process: Path) -> dict[str, str]:
    lines = (line.partition(":") for line in (process / "status").read_text().splitlines())
    return {name: value.strip() for name, _, value in lines}


def _read_environment(process: Path) -> dict[str, str]:
    words = (process / "environ").read_text().split("\0")
    return {name: value for name, _, value in (each.partition("=") for each in words if each)}


def _read_command(process: Path) -> str:
    return (process / "cmdline").read_text().replace("\0", " ").strip()


def _list_programs(master: int) -> dict[str, Path]:
    """Return the processes of the daemons. Helpers are left out, since they start on first use."""
    found = {}
    for process in list_processes():
        if int(process.name) == master or _read_status(process)["Name"].startswith("lowsuper"):
            continue
        label = f"{_read_command(process)} {_read_environment(process).get('REPLICA', '')}".strip()
        while label in found:
            label += " again"
        found[label] = process
    return found


def _describe_process(process: Path, lines: tuple[str, ...]) -> Snapshot:
    status = _read_status(process)
    facts: Snapshot = {name: status[name] for name in lines}
    for line in (process / "limits").read_text().splitlines()[1:]:
        facts[line[:26].strip()] = line[26:].split()[:2]
    facts["directory"] = os.readlink(process / "cwd")
    facts["nice"] = os.getpriority(os.PRIO_PROCESS, int(process.name))
    facts["oom_score_adj"] = (process / "oom_score_adj").read_text()
    return facts


def _describe_master(process: Path) -> Snapshot:
    facts = _describe_process(process, _STATUS_LINES)
    facts["title"] = _read_command(process)
    facts["log"] = _describe_descriptor(process / "fd/2", {})
    return facts


def _describe_program(process: Path, sockets: dict[str, str]) -> Snapshot:
    facts = _describe_process(process, (*_STATUS_LINES, *_DAEMON_STATUS_LINES))
    for name, value in _read_environment(process).items():
        facts[f"variable {name}"] = "set" if name in _RUN_VARIABLES else value
    for fd in (process / "fd").iterdir():
        facts[f"descriptor {fd.name}"] = _describe_descriptor(fd, sockets)
    for kind in ("mnt", "pid", "net", "uts", "ipc"):
        is_shared = os.readlink(process / "ns" / kind) == os.readlink(f"/proc/self/ns/{kind}")
        facts[f"namespace {kind}"] = "shared" if is_shared else "private"
    mounts = (line.split() for line in (process / "mountinfo").read_text().splitlines())
    facts["mounts"] = {f"{x[4]} {x[5][:2]}" for x in mounts if _COMPARED_MOUNTS.fullmatch(x[4])}
    return facts


def _describe_descriptor(fd: Path, sockets: dict[str, str]) -> str:
    target = os.readlink(fd)
    if stat.S_ISFIFO(fd.stat().st_mode):
        return "pipe"
    if target.startswith("socket:"):
        return sockets.get(target[len("socket:[") : -1], "socket")
    return target


def _list_sockets() -> dict[str, str]:
    """Return the address of each listening socket by its inode."""
    found = {}
    for kind, listening in _LISTENING.items():
        for line in Path("/proc/self/net", kind).read_text().splitlines()[1:]:
            columns = line.split()
            if columns[3] != listening:
                continue
            if kind == "tcp":
                found[columns[9]] = columns[1]
            elif not re.fullmatch("@.*|.*/socket", columns[7]):  # those of the helpers
                found[columns[6]] = os.path.basename(columns[7])
    return found


def _describe_files(master: int, daemons: dict[int, str]) -> Snapshot:
    facts: Snapshot = {}
    for path in (*HOME.rglob("*"), *Path("/run/lowsuper").glob("*.sock")):
        status = path.lstat()
        name = f"file {os.path.relpath(path, HOME)}"
        facts[f"{name}: type"] = stat.filemode(status.st_mode)[0]
        facts[f"{name}: access"] = f"{status.st_mode & 0o7777:o} {status.st_uid}:{status.st_gid}"
        if stat.S_ISREG(status.st_mode) and re.fullmatch(rb"\d+\n", text := path.read_bytes()):
            # A daemon's ID in a jail can equal that of the master outside.
            roles = {master: "master"} if path.name.startswith("master_") else daemons
            facts[f"{name}: pid"] = roles.get(int(text), "stale")
    return facts
