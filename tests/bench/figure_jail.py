"""Compare startup time with a jail, without one, and with other container tools.

Run as root with lowsuper's interpreter. The number of rounds is optional:

    .venv/bin/python tests/bench/figure_jail.py 40

Prints the median milliseconds from launch to the output of a static busybox `echo` in the jail.
Each round runs every tool once. Missing or failing tools are listed with the reason. Uses the
packages busybox-static, util-linux, bubblewrap and systemd-container.
"""

from __future__ import annotations

import os
import selectors
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from tests.support.jails import make_root

MARKER = b"begun"
LIMIT = 20.0  # seconds for one start
JAIL, PLAIN = "lowsuper, jailed", "lowsuper, no jail"
SCRIPT = 'mount -t proc proc "$1/proc" && exec chroot "$1" /bin/busybox echo begun'


def list_commands(directory: Path, root: Path) -> dict[str, list[str]]:
    """Write the configuration files and return the command for each variant."""
    inside = ["/bin/busybox", "echo", MARKER.decode()]
    daemon = f"attach-control-daemon = {' '.join(inside)}\n"
    lowsuper = [sys.executable, "-m", "lowsuper"]
    if os.access(Path(sys.executable).with_name("lowsuper"), os.X_OK):
        lowsuper = [str(Path(sys.executable).with_name("lowsuper"))]
    plain, jailed = directory / "plain.ini", directory / "jailed.ini"
    plain.write_text(f"[uwsgi]\n{daemon}")
    jailed.write_text(f"[uwsgi]\nnamespace = {root}:testns\n{daemon}")
    namespaces = ["--mount", "--uts", "--ipc", "--pid", "--fork", "--propagation=private"]
    own = ["--unshare-pid", "--unshare-uts", "--unshare-ipc", "--hostname", "testns"]
    nspawn = ["--quiet", "--register=no", "--keep-unit", "--as-pid2", "--pipe", "-D", str(root)]
    return {
        "python -I -S -c pass": [sys.executable, "-I", "-S", "-c", f"print({MARKER.decode()!r})"],
        PLAIN: [*lowsuper, str(plain)],
        JAIL: [*lowsuper, str(jailed)],
        "unshare and chroot": ["unshare", *namespaces, "sh", "-c", SCRIPT, "sh", str(root)],
        "bwrap": ["bwrap", "--bind", str(root), "/", "--proc", "/proc", *own, *inside],
        "systemd-nspawn": ["systemd-nspawn", *nspawn, *inside],
    }


def measure(command: list[str], env: dict[str, str]) -> float:
    """Run a command to completion; return the milliseconds until it printed the marker.

    Raises:
        OSError: The command cannot be started or fails.
    """
    began = time.perf_counter()
    with subprocess.Popen(
        command,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    ) as process:
        assert process.stdout is not None
        text = b""
        with selectors.DefaultSelector() as selector:
            selector.register(process.stdout, selectors.EVENT_READ)
            while MARKER not in text.split(b"\n"):
                if not selector.select(LIMIT):
                    process.kill()
                    raise OSError(f"no output within {LIMIT:.0f} s")
                piece = os.read(process.stdout.fileno(), 65536)
                if not piece:
                    break
                text += piece.replace(b"\r", b"")
        took = (time.perf_counter() - began) * 1000
        process.communicate()
    if process.returncode or MARKER not in text.split(b"\n"):
        lines = text.decode(errors="replace").strip().splitlines()
        raise OSError(lines[-1] if lines else f"status {process.returncode}")
    return took


def compare(
    commands: dict[str, list[str]], rounds: int, directory: Path
) -> tuple[dict[str, list[float]], list[str]]:
    """Run the commands in rotation; return their timings and any errors."""
    env = {**os.environ, "LOWSUPER_RUNTIME_DIR": str(directory / "run")}
    env.pop("PYTHONDONTWRITEBYTECODE", None)
    times: dict[str, list[float]] = {}
    problems = []
    for name, command in commands.items():
        try:
            measure(command, env)  # warm the page and bytecode caches
        except OSError as error:
            problems.append(f"{name}: {error}")
        else:
            times[name] = []
    for _ in range(rounds):
        for name, samples in times.items():
            samples.append(measure(commands[name], env))
    return times, problems


def say(line: str) -> None:
    sys.stdout.write(line + "\n")


def main(rounds: int) -> None:
    """Run the benchmark and print the results."""
    directory = Path(tempfile.mkdtemp(prefix="lowsuper-figure-"))
    try:
        root = make_root(directory / "root")
        for name in ("dev", "proc", "usr"):  # required by the other tools
            (root / name).mkdir()
        (root / "etc" / "os-release").touch()
        times, problems = compare(list_commands(directory, root), rounds, directory)
    finally:
        shutil.rmtree(directory)
    load = ", ".join(f"{each:.1f}" for each in os.getloadavg())
    say(f"{rounds} rounds on {os.cpu_count()} processors, load {load}; in ms:")
    say(f"{'':22}{'median':>8}{'least':>8}")
    for name, samples in times.items():
        say(f"{name:22}{statistics.median(samples):8.1f}{min(samples):8.1f}")
    if {JAIL, PLAIN} <= set(times):
        more = [jailed - plain for jailed, plain in zip(times[JAIL], times[PLAIN], strict=True)]
        medians = statistics.median(times[JAIL]) - statistics.median(times[PLAIN])
        say(f"jail overhead: {medians:.1f}, paired median {statistics.median(more):.1f}")
    for problem in problems:
        say(f"not measured: {problem}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 25)
