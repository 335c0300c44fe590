"""Configuration, startup and shutdown of each benchmarked supervisor."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path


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


class Lowsuper(Peer):
    """The lowsuper of the current Python environment."""

    program = str(Path(sys.executable).with_name("lowsuper"))

    def configure(self, work_dir, commands):
        lines = "".join(f"attach-daemon = {command}\n" for command in commands)
        (work_dir / "bench.ini").write_text(f"[uwsgi]\n{lines}")
        return [self.program, str(work_dir / "bench.ini")]


class Uwsgi(Peer):
    """A uWSGI master without workers. It closes all descriptors up to max-fd per spawn."""

    program = "uwsgi-core"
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


def find_peers() -> dict[str, Peer]:
    """Return the installed supervisors, by name."""
    peers = {
        "lowsuper": Lowsuper(),
        "dinit": Dinit(),
        "runit": Runit(),
        "s6": S6(),
        "uWSGI": Uwsgi(),
    }
    return {name: peer for name, peer in peers.items() if peer.find()}
