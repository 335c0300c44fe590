"""`logs` and `wait_for_line` of the Python client."""

from __future__ import annotations

import re

import pytest

import lowsuper

COUNT = 30000
NUMBERS = [str(n + 1) for n in range(COUNT)]
pytestmark = pytest.mark.filterwarnings("error::lowsuper.IncompleteOutputWarning")


def launch(**keys):
    """Run a daemon that repeats its input, after more lines than fit in one response."""
    return lowsuper.launch({"a": {"command": f"seq {COUNT}; exec cat", "stdin": "pipe", **keys}})


@pytest.mark.parametrize(
    ("keys", "is_whole"),
    [
        ({"log": "%(run-dir)/log", "log_maxsize": "50k"}, True),
        ({"log": "%(run-dir)/log", "log_maxsize": "20k", "log_backups": 1}, False),
        ({"log": "ring:4M"}, True),
        ({"log": "ring:16k"}, False),
    ],
)
def test_logs_returns_all_lines_or_warns(keys, is_whole):
    with launch(**keys) as master:
        assert master.wait_for_line("a", f"^{COUNT}$") == str(COUNT)
        if is_whole:
            assert master.logs("a") == NUMBERS
            assert master.logs("a", 20000) == NUMBERS[-20000:]
        else:
            with pytest.warns(lowsuper.IncompleteOutputWarning):
                lines = master.logs("a")
            assert 1000 < len(lines) < COUNT
            assert lines == NUMBERS[-len(lines) :]
        assert master.logs("a", 3) == NUMBERS[-3:]
        for _ in range(3):  # the later marks are read without the master
            master.mark_output()
            assert master.logs("a", since_test=True) == []
            master.send_input("a", f"{COUNT}\n" * 1000)
            master.send_input("a", "end\n")
            master.wait_for_line("a", "end", since_test=True)
            assert master.logs("a", since_test=True) == [str(COUNT)] * 1000 + ["end"]


def test_wait_matches_a_line_that_arrives_in_pieces():
    command = "printf migr; sleep 0.3; echo ated; echo last words; exec sleep 1000"
    with lowsuper.launch({"a": {"command": command, "log_timestamps": True}}) as master:
        assert master.wait_for_line("a", re.compile(r"^migrated$")).endswith("Z migrated")
        master.wait_for_line("a", "last")
        with pytest.raises(lowsuper.WaitTimeoutError, match=r"(?s)migrated.*last words"):
            master.wait_for_line("a", "never", timeout=0.1)
