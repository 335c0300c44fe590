"""Make the README's picture, terminal.svg, from the real output of the quick start.

Needs root, memcached, redis-server, and lowsuper and the package rich in this Python:

    unshare --net sh -c 'ip link set lo up && .venv/bin/python docs/terminal.py'
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from rich.console import Console
from rich.text import Text

DOCS = Path(__file__).resolve().parent
WIDTH = 88


def run(command: str) -> str:
    """Return what a command prints on a terminal."""
    script = ["script", "--quiet", "--return", "--command", f"stty cols {WIDTH}; {command}"]
    output = subprocess.check_output([*script, os.devnull], stdin=subprocess.DEVNULL)
    return output.decode().replace("\r\n", "\n")


def record(console: Console) -> None:
    """Crash memcached, and print the commands that explain it with their output."""
    pid = re.findall(r"pid (\d+)", run("lowsuper wait memcached && sleep 12"))[0]
    for command in (f"kill -SEGV {pid}; sleep 3", "lowsuper status", "lowsuper why memcached"):
        console.print(Text(f"# {command}", style="bold"))
        console.print(Text.from_ansi(run(command)), end="")


def main() -> None:
    """Write the picture."""
    console = Console(record=True, width=WIDTH)
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        os.environ.update(PATH=path, TERM="xterm", LOWSUPER_RUNTIME_DIR=f"{directory}/run")
        shutil.copy(DOCS.parent / "lowsuper/examples/quickstart.ini", "lowsuper.ini")
        run("lowsuper run -d master.log")
        try:
            record(console)
        finally:
            run("lowsuper shutdown")
    picture = re.sub(r"@font-face \{.*?\}", "", console.export_svg(title=""), flags=re.DOTALL)
    (DOCS / "terminal.svg").write_text(re.sub(r"\s+\n", "\n", picture))  # with no remote font


if __name__ == "__main__":
    main()
