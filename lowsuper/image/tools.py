"""Run the programs that fetch and unpack images."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess

from lowsuper.image.cache import ImageError
from lowsuper.linux.fork import die_with
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

_DISK_ADVICE = "free some space (see lowsuper image prune), or set image-dir"
_LOGIN_ADVICE = "run skopeo login REGISTRY{}, and check that the account may read this image"
_LOGIN_ERRORS = "unauthorized|authentication required|invalid username|resource is denied"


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
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE if output < 0 else output,
        stderr=subprocess.STDOUT if output < 0 else subprocess.PIPE,
        errors="replace",
        umask=0o022,
        preexec_fn=prepare,  # noqa: PLW1509  # lowsuper has no threads
    ) as process:
        for raw in process.stdout or process.stderr or ():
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
            advice = _LOGIN_ADVICE.format("" if os.geteuid() else " as root")
            raise ImageError(f"login failed or required: {message}; {advice}")
        raise ImageError(f"{argv[0]}: {message or f'status {process.returncode}'}; {advice}")
