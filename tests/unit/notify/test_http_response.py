"""Which HTTP responses pass a probe."""

from __future__ import annotations

from io import BytesIO

import pytest

from lowsuper.notify.response import check_response

HINTS = b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\nServer: test\r\n\r\n"


def passes(data):
    return not check_response(BytesIO(data).readline)


@pytest.mark.parametrize("data", [OK, 2 * HINTS + OK, b"HTTP/1.0 302\n\n"])
def test_only_the_complete_head_passes(data):
    assert passes(data)
    assert not any(passes(data[:size]) for size in range(len(data)))


@pytest.mark.parametrize(
    "line", [b"HTTP/1.1 503 Busy", b"HTTP/1.1 101 Upgrade", b"HTTP/1.1 2\xb20", b"SSH 200", b""]
)
def test_other_final_status_fails(line):
    assert not passes(HINTS + line + b"\r\n\r\n" + OK)
