"""The excerpt of a failed daemon's output."""

import pytest

from lowsuper.core.base.output_text import (
    MAX_BYTES,
    MAX_LINE_BYTES,
    MAX_LINES,
    USUAL_LINES,
    drop_before,
    excerpt,
)

NOISE = [f"GET /{number}" for number in range(100)]
JAVA_FRAMES = ["\tat App.run(App.java:1)"] * 300
GOROUTINE = ["", "goroutine 7 [sleep]:", "main.work()", "\t/src/main.go:9 +0x1d"]
TRACES = {
    "node": ["ERROR", "Require stack:", "- a.js", *["    at f (a.js:1)"] * 18, "}", "", "Node.js"],
    "java": ["ERROR", *JAVA_FRAMES, "Caused by: ERROR", *JAVA_FRAMES, "\t... 9 more"],
    "python": ["Traceback:", *['  File "a.py"', "    f()"] * 200, "ERROR"],
    "go": ["panic: ERROR", *GOROUTINE * 100, "exit status 2"],
}


@pytest.mark.parametrize("prefix", ["", "2026-01-31T14:30:00.000Z ", "\x1b[90m"])
@pytest.mark.parametrize("language", TRACES)
def test_excerpt_keeps_every_error_message(language, prefix):
    lines = [prefix + line for line in NOISE + TRACES[language]]
    shown = excerpt(lines)
    assert [x for x in shown if "ERROR" in x] == [x for x in lines if "ERROR" in x]
    assert shown[-1] == lines[-1]
    assert len(shown) <= MAX_LINES


def test_only_lines_known_to_be_older_are_dropped():
    lines = ["a", "2026-01-01T00:00:01.000Z b", "c", "2026-01-01T00:00:03.000Z d"]
    assert drop_before(lines, "2026-01-01T00:00:02.000Z") == lines[2:]
    assert drop_before(lines, "") == drop_before(lines, "2027-01-01T00:00:00.000Z") == lines


def test_other_output_is_only_cut():
    assert excerpt(NOISE) == NOISE[-USUAL_LINES:]
    assert excerpt([]) == []
    assert excerpt(["x" * (MAX_LINE_BYTES + 1)]) == ["x" * (MAX_LINE_BYTES + 1)]


@pytest.mark.parametrize("stamp", ["", "2026-01-31T14:30:00.000Z "])
@pytest.mark.parametrize("back", ["\r", "\x1b[1G"])
def test_progress_bar_shows_its_last_state(stamp, back):
    bar = "".join(f"row {number}{back}" for number in range(1000))
    assert excerpt([stamp + bar, "done\r"]) == [f"{stamp}row 999", "done"]


@pytest.mark.parametrize("codes", ["\x1b[K", "\x1b[0K", "\x1b[2K\x1b[?25h", "\x1b[0m"])
def test_erased_line_shows_its_last_text(codes):
    assert excerpt([f"first\rlast\x1b[1G{codes}"]) == ["last"]


@pytest.mark.parametrize("char", ["x", "€", "\udcff"])
def test_excerpt_is_bounded_in_bytes(char):
    shown = excerpt([*[char * 400] * 30, "ERROR", f"begin{char * 10**6}end"])
    assert len("\n".join(shown).encode("utf-8", "surrogateescape")) < MAX_BYTES
    assert (shown[-2], shown[-1][:5], shown[-1][-3:]) == ("ERROR", "begin", "end")


@pytest.mark.parametrize("fragment", ["", "2026-01-01T00:00:01.000Z cut of"])
def test_line_after_a_power_cut_is_not_dropped(fragment):
    new = "2026-01-01T00:00:03.000Z first"
    lines = [f"{fragment}\0\0\0{new}", "2026-01-01T00:00:04.000Z second"]
    assert drop_before(lines, "2026-01-01T00:00:02.000Z") == [new, lines[1]]
    assert drop_before(lines, "2026-01-01T00:00:04.000Z") == lines[1:]
