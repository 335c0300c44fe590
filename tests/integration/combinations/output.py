"""Invariant 4: every line that a daemon has written arrives once, whole and in order."""

from __future__ import annotations

import errno
import os
import re
from collections import defaultdict
from itertools import pairwise

from tests.integration.combinations.subject import Run, Subject
from tests.integration.combinations.testbed import Testbed, ViolationError

_LINE = re.compile(
    r"(?:\S+ *\| )?(?:[-\d]+T[\d:.]+Z )?<(\S+) (\d+) (\d+) abcdefghijklmnopqrstuvwxyz>"
)
# dash prints a message in several writes, which other output can separate.
_SHELL_WARNING = re.compile(
    r"^(?:(?:/bin/)?sh: \d+: |getcwd\(\) failed: No such file or directory)+"
)
_TRACEBACK = re.compile(r'\.py(:|", line )\d')
_FRAGMENT = re.compile(r"<d\d|xyz>")


def parse(lines: list[str]) -> dict[tuple[str, int], list[int]]:
    """Return the line numbers for each daemon name and run."""
    numbers = defaultdict(list)
    for line in lines:
        if match := _LINE.fullmatch(_SHELL_WARNING.sub("", line)):
            numbers[match[1], int(match[2])].append(int(match[3]))
        elif _FRAGMENT.search(line) and not (line.startswith("{") and line.endswith("}")):
            raise ViolationError(4, f"garbled line: {line[:200]!r}")
    return numbers


def find_missing(run: Run, received: list[int], expected: range) -> list[int]:
    """Return the numbers of the lines that have not arrived."""
    for earlier, later in pairwise(n for n in received if n not in run.lines_in_transit):
        if later <= earlier:
            raise ViolationError(4, f"{run}: line {later} is repeated or out of order")
    return sorted(set(expected).difference(received, run.lines_in_transit))


def check_ring(bed: Testbed, subject: Subject) -> None:
    numbers = parse(bed.call("logs", name=subject.name, lines=2000)["lines"])
    for run in subject.runs:
        received = numbers[subject.name, run.number]
        if received and find_missing(run, received, range(received[0], received[-1])):
            raise ViolationError(4, f"{run}: lines are missing from the ring")


def check_delivery(bed: Testbed) -> None:
    """Compare the output with the daemons' records, after all processes have exited."""
    lines = bed.reader.data.decode(errors="replace").splitlines()
    for line in filter(_TRACEBACK.search, lines):
        # The master may report the injected EMFILE in any form. Its effects are still checked.
        if os.strerror(errno.EMFILE) not in line:
            raise ViolationError(5, f"the master raised an exception: {line}")
    piped = parse(lines)
    for subject in bed.subjects:
        if subject.may_lose_output or subject.has("tty", "log-ring"):
            continue
        numbers, reported = _read_log(subject) if has_log_file(subject) else (piped, 0)
        # If a run ends while the disk is full, only the master's log can report its loss.
        loss = rf"\b{re.escape(subject.name)}: log: (\d+) lines were lost"
        reported += sum(map(int, re.findall(loss, "\n".join(lines))))
        missing = []
        for run in subject.runs:
            if "write-error" in run.values:
                raise ViolationError(4, f"{run}: write failed, errno {run.values['write-error']}")
            received, written = numbers[subject.name, run.number], range(run.values.get("wrote", 0))
            missing += [(run, line) for line in find_missing(run, received, written)]
        if len(missing) > reported:
            run, line = missing[0]
            raise ViolationError(
                4, f"{run}: {len(missing)} lines lost from line {line}, {reported} reported"
            )


def has_log_file(subject: Subject) -> bool:
    return "/" in subject.keys.get("log", "")


def _read_log(subject: Subject) -> tuple[dict[tuple[str, int], list[int]], int]:
    """Return the line numbers in a daemon's log files, and the count of lines reported as lost."""
    path = subject.base / "logs" / subject.name
    files = sorted(path.parent.glob(f"{path.name}.[0-9]*"), key=lambda file: -int(file.suffix[1:]))
    text = "".join(file.read_text(errors="replace") for file in (*files, path) if file.exists())
    return parse(text.splitlines()), sum(map(int, re.findall(r"(?m)^lowsuper\D*(\d+)", text)))
