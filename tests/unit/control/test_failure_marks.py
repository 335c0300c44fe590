"""Which lines `why` shows of a failed run, whose log an old process shares."""

import pytest

from lowsuper.core.base.output_text import MAX_BYTES, split_stamp
from lowsuper.master.handlers.failure_marks import FailedOutput, OutputMark


class Log:
    def __init__(self, *, is_ring):
        self.is_ring = is_ring
        self.data = b""
        self.second = 0

    def write(self, *lines):
        """Append lines, and return a mark behind them."""
        self.second += 1
        stamp = f"2027-01-01T00:00:{self.second:02}.000Z"
        prefix = "" if self.is_ring else f"{stamp} "
        self.data += "".join(f"{prefix}{each}\n" for each in lines).encode()
        return OutputMark(stamp, self.data if self.is_ring else b"")

    def show(self, output):
        return [split_stamp(each)[1] for each in output.excerpt(self.data, "")]


REQUESTS = [f"GET /{number}" for number in range(100)]


@pytest.fixture(params=[False, True], ids=["file", "ring"])
def log(request):
    return Log(is_ring=request.param)


def test_requests_after_an_exit_are_left_out(log):
    failed = log.write("error")
    log.write(*REQUESTS)
    lines = log.show(FailedOutput(failed))
    assert "error" in lines
    assert REQUESTS[-1] not in lines


def test_output_is_shown_up_to_the_stop(log):
    failed = log.write("error")
    stopped = log.write(*range(60), "flushed")
    log.write(*REQUESTS)
    lines = log.show(FailedOutput(failed, stopped=stopped))
    assert {"error", "flushed"} <= set(lines)
    assert REQUESTS[-1] not in lines


def test_latest_output_follows_while_a_retry_runs(log):
    failed = log.write("error")
    stopped = log.write("flushed")
    log.write(*REQUESTS, "retry")
    lines = log.show(FailedOutput(failed, stopped=stopped, is_running=True))
    assert (lines[0], lines[-1]) == ("error", "retry")


def test_short_output_is_shown_once_and_without_a_gap(log):
    failed = log.write("error")
    later = list(map(str, range(15)))
    assert log.show(FailedOutput(failed, stopped=log.write(*later))) == ["error", *later]


def test_long_later_lines_leave_room_for_the_error_and_a_second_log(log):
    failed = log.write("error")
    log.write(*REQUESTS, *(each * 50 for each in REQUESTS))
    lines = log.show(FailedOutput(failed, is_running=True))
    assert lines[0] == "error"
    assert len("\n".join(lines)) <= MAX_BYTES // 2
