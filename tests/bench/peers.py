"""Configuration, startup and shutdown of each benchmarked supervisor."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.masters import own_cgroup, remove_cgroup


class Peer:
    """A benchmarked supervisor. Commands take one argument, without spaces or quotes."""

    program = ""
    package = ""  # the Debian package, for a program without --version
    stop_signal = signal.SIGTERM

    def find(self) -> str | None:
        """Return the path of the program, or None if it is not installed."""
        return shutil.which(self.program)

    def version(self) -> str:
        """Return the version number, or "" if it is unknown."""
        query = ["dpkg-query", "-W", "-f", "${Version}", self.package]
        argv = query if self.package else [self.program, "--version"]
        try:
            output = subprocess.run(argv, capture_output=True, text=True, check=False).stdout
        except OSError:
            return ""
        match = re.search(r"\d+(\.\w+)+", output)
        return match[0] if match else ""

    def configure(self, work_dir: Path, commands: list[str]) -> list[str]:
        """Write the configuration into an empty directory; return the supervisor's argv."""
        raise NotImplementedError

    def clean_up(self) -> None:
        """Remove what the supervisor has left outside its directories, after its last run."""


class Lowsuper(Peer):
    """The lowsuper of the current Python environment. `keys` may contain {name}."""

    program = str(Path(sys.executable).with_name("lowsuper"))

    def __init__(self, keys: str = "") -> None:
        self._keys = keys

    def configure(self, work_dir, commands):
        text = f"[lowsuper]\nedition = 2\nstate-dir = {work_dir}/state\n"
        for number, command in enumerate(commands):
            text += f"[daemon:d{number}]\ncommand = {command}\nexponential_backoff = false\n"
            text += self._keys.format(name=f"d{number}")
        (work_dir / "bench.ini").write_text(text)
        return [self.program, str(work_dir / "bench.ini")]


class Uwsgi(Peer):
    """A uWSGI master without workers. It closes all descriptors up to max-fd per spawn."""

    program = "uwsgi"
    stop_signal = signal.SIGKILL  # a graceful stop takes a second per daemon

    def configure(self, work_dir, commands):
        lines = "".join(f"attach-daemon = exec {command}\n" for command in commands)
        head = "[uwsgi]\nmaster = true\nprocesses = 0\ndie-on-term = true\nmax-fd = 1024\n"
        (work_dir / "bench.ini").write_text(head + lines)
        return [self.program, "--ini", str(work_dir / "bench.ini")]


class Dinit(Peer):
    """dinit without restart delay or limit, matching lowsuper for long-running daemons."""

    program = "dinit"

    def configure(self, work_dir, commands):
        names = [f"d{number}" for number in range(len(commands))]
        for name, command in zip(names, commands, strict=True):
            (work_dir / name).write_text(
                f"type = process\ncommand = {command}\nrestart = yes\nsmooth-recovery = yes\n"
                "restart-delay = 0\nrestart-limit-count = 0\nlog-type = none\n"
            )
        waits = "".join(f"waits-for: {name}\n" for name in names)
        (work_dir / "boot").write_text(f"type = internal\n{waits}")
        return [
            self.program,
            "-u",
            "-o",
            "-q",
            "-d",
            str(work_dir),
            "-p",
            f"{work_dir}/ctl",
            "boot",
        ]


class ScanDirectoryPeer(Peer):
    """A supervisor that scans service directories. The `run` files use no shell."""

    def configure(self, work_dir, commands):
        for number, command in enumerate(commands):
            run = work_dir / "scan" / str(number) / "run"
            run.parent.mkdir(parents=True)
            run.write_text(f"#!{command}\n")
            run.chmod(0o755)
        os.utime(work_dir / "scan", (0, 0))  # runsvdir waits a second if the mtime is recent
        return [self.program, str(work_dir / "scan")]


class Runit(ScanDirectoryPeer):
    program = "runsvdir"
    package = "runit"
    stop_signal = signal.SIGHUP  # SIGTERM would leave the daemons running


class S6(ScanDirectoryPeer):
    """s6, with readiness notification to avoid its one-second restart delay."""

    program = "s6-svscan"
    package = "s6"

    def configure(self, work_dir, commands):
        program, *rest = super().configure(work_dir, commands)
        for directory in (work_dir / "scan").iterdir():
            (directory / "notification-fd").write_text("3\n")
        return [program, "-c", str(len(commands) + 10), *rest]


class Supervisord(Peer):
    """supervisord with one group of processes, because it stops groups one after another."""

    program = "supervisord"

    def configure(self, work_dir, commands):
        command = commands[0].rpartition(",")[0]  # the commands differ only in the number
        (work_dir / "bench.conf").write_text(
            f"[supervisord]\nnodaemon = true\nsilent = true\nloglevel = error\n"
            f"logfile = {work_dir}/log\npidfile = {work_dir}/pid\nchildlogdir = {work_dir}\n"
            f"minfds = {4 * len(commands) + 64}\n"  # each spawn closes this many descriptors
            f"[program:d]\ncommand = {command},%(process_num)d\nnumprocs = {len(commands)}\n"
            "process_name = d%(process_num)d\nautorestart = true\nstartsecs = 0\n"
            "stdout_logfile = NONE\nstderr_logfile = NONE\n"
        )
        return [self.program, "-c", str(work_dir / "bench.conf")]


class Systemd(Peer):
    """A systemd user manager with a private cgroup tree and /run, and none of the host's units."""

    program = "/lib/systemd/systemd"
    # The manager treats the cgroup in which it starts as its own.
    _ENTER = 'echo $$ >"$0/cgroup.procs" && exec unshare --mount --cgroup sh -ec "$@"'
    _START = """
        mount -t tmpfs tmpfs /run
        mount -t tmpfs tmpfs /sys/fs
        mkdir -p /run/systemd/system /run/home /sys/fs/cgroup
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        exec env -i HOME=/run/home XDG_RUNTIME_DIR=/run/home SYSTEMD_UNIT_PATH="$1" \
            SYSTEMD_GENERATOR_PATH=/run/none SYSTEMD_ENVIRONMENT_GENERATOR_PATH=/run/none \
            "$0" --user --log-target=null
    """

    def __init__(self) -> None:
        self._cgroups: list[Path] = []

    def find(self):
        return super().find() if own_cgroup() else None

    def configure(self, work_dir, commands):
        unit = "[Unit]\nDefaultDependencies=no\n"
        names = [f"d{number}.service" for number in range(len(commands))]
        for name, command in zip(names, commands, strict=True):
            (work_dir / name).write_text(
                f"{unit}Conflicts=exit.target\nBefore=exit.target\nStartLimitIntervalSec=0\n"
                f"[Service]\nExecStart={command}\nRestart=always\nRestartSec=0\n"
                "StandardOutput=null\n"
            )
        (work_dir / "default.target").write_text(unit + "".join(f"Wants={n}\n" for n in names))
        (work_dir / "exit.target").write_text(f"{unit}Wants=exit.service\nAllowIsolate=yes\n")
        (work_dir / "exit.service").write_text(
            f"{unit}After=exit.target\nSuccessAction=exit-force\n"
        )
        cgroup = own_cgroup() / f"bench-systemd-{os.getpid()}-{len(self._cgroups)}"
        cgroup.mkdir()
        self._cgroups.append(cgroup)
        return ["sh", "-c", self._ENTER, str(cgroup), self._START, self.program, str(work_dir)]

    def clean_up(self):
        while self._cgroups:
            remove_cgroup(self._cgroups.pop(), 10)


def find_peers() -> dict[str, Peer]:
    """Return the installed supervisors, by name."""
    peers = {
        "lowsuper": Lowsuper(),
        "dinit": Dinit(),
        "runit": Runit(),
        "s6": S6(),
        "systemd": Systemd(),
        "supervisord": Supervisord(),
        "uWSGI": Uwsgi(),
    }
    return {name: peer for name, peer in peers.items() if peer.find()}
