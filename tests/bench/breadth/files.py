"""Write configurations and other inputs into the working directory."""

from __future__ import annotations

from pathlib import Path

CONFIG = "b.ini"
HEAD = "[lowsuper]\nedition = 2\n"
FAST = "[daemon:*]\nmin_uptime = 0\n"
SLEEP = "sleep 600"
HELLO = "sh -c 'echo hello; exec sleep 600'"
LINE = "2026-01-31T23:59:59.123Z GET /index.html 200 and some more text\n"  # 64 bytes


def configure(text: str) -> None:
    write(CONFIG, HEAD + text)


def write(path: str, text: str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def repeat(count: int, template: str) -> str:
    """Repeat a template, in which {i} counts from 0, and {j} from 1."""
    return "".join(template.format(i=number, j=number + 1) for number in range(count))


def daemons(count: int, keys: str = "", command: str = SLEEP) -> str:
    """Return the sections of the daemons d0, d1 and so on. `keys` is a template."""
    return repeat(count, f"[daemon:d{{i}}]\ncommand = {command}\n{keys}")


def make_tree(root: str, count: int) -> None:
    """Create empty files, ten in a directory."""
    for number in range(count):
        write(f"{root}/p{number // 100}/q{number // 10}/f{number}.py", "")
