"""Run the programs that fetch and unpack images."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Callable, Iterator, Mapping
from select import POLLIN, poll

from lowsuper.image import activity, logins
from lowsuper.image.cache import ImageError
from lowsuper.linux.fork import die_with
from lowsuper.process.plan import DEFAULT_PATH

_DISK_ADVICE = "free some space (see lowsuper image prune), or set image-dir"
_LOGIN_ERRORS = "unauthorized|authentication required|invalid username|resource is denied"
_POLL_INTERVAL_MS = 500
_MIN_ADVANCE = 4096  # bytes; an idle Go program writes a few to wake itself


def run_file_tool(name: str, *args: str) -> None:
    """Run a standard program such as cp(1) on absolute paths, as `run_tool` does."""
    run_tool([shutil.which(name, path=DEFAULT_PATH) or name, *args], "/", "check the disk")


def run_tool(
    argv: list[str],
    directory: str,
    advice: str,
    *,
    on_blob: Callable[[str], None] | None = None,
    output: int = -1,
    env: Mapping[str, str] | None = None,
) -> None:
    """Run a program that dies with this process; raise ImageError with its last message.

    Standard output is written to the descriptor `output`, if there is one. `on_blob` receives the
    digest of each layer that skopeo reports.
    """
    parent = os.getpid()

    def prepare() -> None:
        die_with(parent)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    last = ""
    with subprocess.Popen(
        argv,
        cwd=directory,
        env=env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE if output < 0 else output,
        stderr=subprocess.STDOUT if output < 0 else subprocess.PIPE,
        umask=0o022,
        preexec_fn=prepare,  # noqa: PLW1509  # lowsuper has no threads
    ) as process:
        for raw in _read_lines(process):
            line = "".join(filter(str.isprintable, raw)).strip()
            if on_blob and line.startswith("Copying blob "):
                on_blob(line.split()[2].removeprefix("sha256:"))
            elif line:
                last = line
    if process.returncode:
        message = re.sub(r'^time=.*? msg="(.*)"$|^\W+', r"\1", last).replace('\\"', '"')
        if re.search("no space left|quota exceeded", message, re.IGNORECASE):
            advice = _DISK_ADVICE
        elif argv[0] == "skopeo" and re.search(_LOGIN_ERRORS, message, re.IGNORECASE):
            raise ImageError(f"login failed or required: {message}; {logins.advise_login()}")
        raise ImageError(f"{argv[0]}: {message or f'status {process.returncode}'}; {advice}")


def _read_lines(process: subprocess.Popen[bytes]) -> Iterator[str]:
    """Yield the lines of a tool's output, and meanwhile report whenever it advances."""
    pipe = process.stdout or process.stderr
    assert pipe is not None
    poller = poll()
    poller.register(pipe, POLLIN)
    rest = b""
    reported = 0
    while True:
        if poller.poll(_POLL_INTERVAL_MS):
            if not (data := os.read(pipe.fileno(), 65536)):
                break
            *lines, rest = (rest + data).split(b"\n")
            yield from (each.decode(errors="replace") for each in lines)
        if (count := activity.count_bytes(process.pid)) >= reported + _MIN_ADVANCE:
            reported = count
            activity.report()
    yield rest.decode(errors="replace")
    activity.report()
