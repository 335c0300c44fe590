"""How the new output of a followed log becomes responses."""

from __future__ import annotations

import json
from contextlib import closing
from itertools import chain, repeat
from unittest.mock import Mock

from lowsuper.control.protocol import ControlRequest
from lowsuper.control.server import PARK
from lowsuper.master.handlers.follow import MAX_LINE_SIZE, OutputReader


def follow(*chunks, is_last_turn=False):
    """Return the lines of each response to these chunks of output. None is a gap, in both."""
    follower = Mock(gaps=0, skipped=0, start=None, **{"read_recent.return_value": b""})
    output = chain(chunks, repeat(b""))

    def read(_limit):
        chunk = next(output)
        follower.gaps += chunk is None
        return chunk or b""

    follower.read = read
    reader = OutputReader(Mock(**{"follow.return_value": follower}), None)
    spec = Mock()
    spec.name = "web"
    request = ControlRequest("logs", lines=0, follow=True)
    connection = Mock(is_last_turn=is_last_turn)
    with closing(reader.follow_buffer(spec, request, connection, Mock())) as job:
        _, *responses = b"".join(iter(job.__next__, PARK)).splitlines()
    return [json.loads(each).get("lines") for each in responses]


def test_lines_of_one_read_take_one_response():
    assert follow(b"a\n" * 1000) == [["a"] * 1000]


def test_line_is_held_until_it_is_whole():
    chunks = b"\n", b"caf\xc3", b"\xa9\r\n\n\xe2\x82\nthe ", b"rest"
    assert follow(*chunks) == [[""], ["café\r", "", "\udce2\udc82"]]


def test_endless_line_is_split():
    line = "x" * MAX_LINE_SIZE
    assert follow(f"a\n{line}".encode(), b"y", b"z\n") == [["a"], [f"{line}y"], ["z"]]


def test_output_that_arrives_while_a_gap_is_reported_needs_no_further_wakeup():
    assert follow(b"torn", None, b"next\n") == [None, ["next"]]


def test_last_turn_ends_a_held_line_unless_a_gap_has_torn_it():
    assert follow(b"held", is_last_turn=True) == [["held"]]
    assert follow(b"torn", None, is_last_turn=True) == [None]
