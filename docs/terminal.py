"""Make the README's picture, terminal.svg, from the real output of the quick start with a typo.

Needs root, memcached, redis-server, and lowsuper and the package rich in this Python:

    unshare --net sh -c 'ip link set lo up && .venv/bin/python docs/terminal.py'
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from rich.console import Console
from rich.text import Text

DOCS = Path(__file__).resolve().parent
WIDTH = 100
ERROR = r"\*\*\* FATAL.*|>>> .*|Bad directive.*"  # as Redis words it


def run(command: str) -> str:
    """Return what a command prints on a terminal."""
    script = ["script", "--quiet", "--return", "--command", f"stty cols {WIDTH}; {command}"]
    output = subprocess.check_output([*script, os.devnull], stdin=subprocess.DEVNULL)
    return output.decode().replace("\r\n", "\n")


def record(console: Console) -> None:
    """Wait for the restart loop, and print the commands that explain it with their output."""
    run("while lowsuper is-healthy; do sleep 1; done; sleep 5")
    for command in ("lowsuper status", "lowsuper why redis"):
        console.print(Text(f"# {command}", style="bold"))
        output = Text.from_ansi(run(command))
        output.highlight_regex(ERROR, "bold #000000 on #ffd75f")
        console.print(output, end="")


def main() -> None:
    """Write the picture."""
    console = Console(record=True, width=WIDTH)
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        os.environ.update(PATH=path, TERM="xterm", LOWSUPER_RUNTIME_DIR=f"{directory}/run")
        quickstart = (DOCS.parent / "lowsuper/examples/quickstart.ini").read_text()
        Path("lowsuper.ini").write_text(quickstart.replace("--port", "--prot"))
        run("lowsuper run -d master.log")
        try:
            record(console)
        finally:
            run("lowsuper shutdown")
    picture = re.sub(r"@font-face \{.*?\}", "", console.export_svg(title=""), flags=re.DOTALL)
    (DOCS / "terminal.svg").write_text(re.sub(r"\s+\n", "\n", picture))  # with no remote font


if __name__ == "__main__":
    main()
