"""Compare supervisord files and Procfiles with their conversions to lowsuper.

    .venv/bin/python tests/integration/campaigns/real_files.py FILE...

Prints differences in each program's arguments, environment, working directory, user, umask, output
files and stop signal. The programs need not be installed: each run uses a temporary overlay root
and private namespaces, where `stand_in.py` replaces the programs and missing users and directories
are created. Variables referenced by a file come from the environment. Requires root and overlayfs.
"""

from __future__ import annotations

import configparser
import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

HERE = Path(__file__).resolve()
STAND_IN = HERE.parents[2] / "daemons" / "stand_in.py"
BIN = Path(sys.executable).parent
MEMORY = "/dev/shm"
"""Location of the overlay's upper directory, which cannot itself be on overlayfs."""
QUIET = 2.0
"""Seconds without a new program after which startup is considered complete."""
RUN_TIMEOUT = 60.0
REAL = re.compile(
    "((da|ba)?sh|env|exec|cd|if|then|else|fi|for|do|done|test|true|false|echo|printf|rm|mkdir|sleep"
    "|cat|grep|sed|setsid|nice)"
)
"""Commands that are not replaced by the stub."""
NOT_COMPARED = re.compile(
    "(SUPERVISOR|HONCHO|LOWSUPER|LISTEN)_|PARENT_LOWSUPER$"
    "|(HOME|USER|LOGNAME|PWD|OLDPWD|SHLVL|_|PYTHONUNBUFFERED)$"
)
ENTER = """
ip link set lo up
mount -t overlay overlay -o lowerdir=/,upperdir=up,workdir=work root
cd root
mount -t proc proc proc; mount --rbind /sys sys; mount --rbind /dev dev; mount -t tmpfs tmpfs run
exec chroot . "$@"
"""


def run(file: Path, *command: str) -> list[dict]:
    """Run a file under a supervisor and return its programs' reports, sorted by argv."""
    with tempfile.TemporaryDirectory(dir=MEMORY) as name:
        place = Path(name)
        record = place / "up" / "record"
        for directory in (record, place / "work", place / "root"):
            directory.mkdir(parents=True)
        record.chmod(0o1777)
        with (record / "stdout").open("ab") as out, (record / "stderr").open("ab") as err:
            process = subprocess.Popen(
                [
                    *("unshare", "--mount", "--net", "--pid", "--ipc", "--fork", "--kill-child"),
                    *("sh", "-euc", ENTER, "sh"),
                    *(sys.executable, str(HERE), "--inside", str(file), *command),
                ],
                cwd=place, stdin=subprocess.DEVNULL, stdout=out, stderr=err,
            )  # fmt: skip
            try:
                wait_quiet(process, record)
                stop(process)
            finally:
                process.kill()
                process.wait()
        found = read_records(place / "up")
        if not found:
            sys.exit(f"{file}: no program started: {(record / 'stderr').read_text()[-2000:]}")
        return found


def wait_quiet(process: subprocess.Popen, record: Path) -> None:
    """Wait until no further program starts."""
    seen, begin = 0, time.monotonic()
    since = begin
    while time.monotonic() - begin < RUN_TIMEOUT and process.poll() is None:
        count = sum(each.name.isdecimal() for each in record.iterdir())
        if count != seen:
            seen, since = count, time.monotonic()
        elif seen and time.monotonic() - since > QUIET:
            return
        time.sleep(0.1)  # no event marks the end of startup


def stop(process: subprocess.Popen) -> None:
    """Stop the supervisor, which is the first process of its namespace."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    with contextlib.suppress(OSError):  # the supervisor may have exited
        for pid in children.read_text().split():
            os.kill(int(pid), signal.SIGTERM)
    process.wait(RUN_TIMEOUT)


def read_records(upper: Path) -> list[dict]:
    """Return each program's report, including the files that received its output."""
    found = {}
    for file in (upper / "record").iterdir():
        if file.name.isdecimal():
            first, *signals = file.read_text().splitlines()
            shown = json.loads(first) | {"signals": signals, "output": set()}
            kept = {key: text for key, text in shown["env"].items() if not NOT_COMPARED.match(key)}
            found[file.name] = shown | {"env": kept}
    for file in upper.rglob("*"):
        if file.is_file() and not file.is_symlink() and not file.name.isdecimal():
            for stream, pid in re.findall(rb"(out|err) (\d+)\.\n", file.read_bytes()):
                # Skip supervisord's automatic logs; lowsuper uses a ring buffer.
                if pid.decode() in found and "---supervisor-" not in file.name:
                    place = f"{stream.decode()}: /{file.relative_to(upper)}"
                    found[pid.decode()]["output"].add(place)
    return sorted(found.values(), key=lambda each: (each["argv"], sorted(each["env"].items())))


# In the new root.


def populate_root(file: Path) -> None:
    """Create the programs, users and directories that a file refers to."""
    texts = [file.read_text()]
    if not is_procfile(file):
        texts = read_values(file)
    for word in {word for text in texts for word in re.findall(r"[\w./+~-]+", text)}:
        if not REAL.fullmatch(os.path.basename(word)) and word[0] != "-" and word.strip("./~"):
            install_stub(file.parent / os.path.expanduser(word) if "/" in word else Path(word))


def read_values(file: Path) -> list[str]:
    """Return the commands of all files in the directory; create their users and paths."""
    commands = []
    for each in [*file.parent.rglob("*.conf"), *file.parent.rglob("*.ini"), file]:
        parser = configparser.RawConfigParser(strict=False, inline_comment_prefixes=(";", "#"))
        parser.read(each)
        for section in parser.sections():
            for key, raw in parser.items(section):
                value = re.sub(r"%\(ENV_(\w+)\)s", lambda x: os.environ.get(x[1], ""), raw)
                value = value.replace("%(here)s", str(file.parent))
                if key == "command":
                    commands.append(value)
                elif key in ("user", "chown", "socket_owner"):
                    for name in value.split(":"):
                        subprocess.run(["useradd", "-MU", name], capture_output=True, check=False)
                elif key in ("directory", "childlogdir"):
                    os.makedirs(value, exist_ok=True)
                elif value.startswith("/"):
                    os.makedirs(os.path.dirname(value), exist_ok=True)
    return commands


def install_stub(path: Path) -> None:
    """Install the stub program at a path or in PATH, without replacing non-executables."""
    path = Path("/usr/local/bin") / path
    if path.exists() and (path.is_dir() or not os.access(path, os.X_OK)):
        return
    path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):  # an invalid path cannot be a program
        path.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy("/record/.stand-in", path)


def enter(file: Path, command: list[str]) -> None:
    """Populate the root file system and exec the supervisor."""
    python = Path(sys.executable).resolve()
    for parent in python.parents:
        parent.chmod(parent.stat().st_mode | 0o011)  # for users other than root
    text = STAND_IN.read_text().partition("\n")[2]
    Path("/record/.stand-in").write_text(f"#!{python} -IS\n{text}")
    Path("/record/.stand-in").chmod(0o755)
    populate_root(file)
    os.environ["PATH"] = f"/usr/local/bin:{os.environ['PATH']}"
    os.chdir(file.parent)
    os.execv(command[0], command)


# Comparison.


def is_procfile(file: Path) -> bool:
    return file.name.startswith("Procfile")


def compare(file: Path) -> list[str]:
    """Return a line for each difference in behavior between a file and its conversion."""
    if is_procfile(file):
        theirs = run(file, f"{BIN}/honcho", "start", "-f", str(file))
    else:
        theirs = run(file, f"{BIN}/supervisord", "-n", "-c", str(file))
    command = [BIN / "lowsuper", "convert", "--accept-losses", file]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=True)
    with tempfile.NamedTemporaryFile(suffix=".ini", dir="/var/tmp") as new:
        new.write(done.stdout)
        new.flush()
        ours = run(file, f"{BIN}/lowsuper", new.name)
    lines = [f"{len(theirs)} programs"]
    for one in theirs:
        other = next((each for each in ours if each["argv"] == one["argv"]), None)
        if other is None:
            lines.append(f"not started: {one['argv']}")
            continue
        ours.remove(other)
        lines += [
            f"{one['argv'][0]}: {key}: {one[key]}, here {other[key]}"
            for key in one
            if one[key] != other[key] and (key != "output" or one[key])
        ]
    return lines + [f"only here: {each['argv']}" for each in ours]


if __name__ == "__main__":
    if sys.argv[1:2] == ["--inside"]:
        enter(Path(sys.argv[2]), sys.argv[3:])
    for each in sys.argv[1:]:
        lines = compare(Path(each).resolve())
        sys.stdout.write("\n  ".join([f"{each}:", *lines]) + "\n")
