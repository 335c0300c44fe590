"""Decide whether an HTTP response passes a probe.

`http.client` is unsuitable: it accepts end of file as the end of the headers, and treats every
interim response except 100 as final. See RFC 9110, 15.2, and RFC 9112, 4 and 8.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

MAX_LINE = 64 * 1024
SWITCHING_PROTOCOLS = 101
INTERIM, PASSING = range(100, 200), range(200, 400)


def check_response(readline: Callable[[int], bytes]) -> str:
    """Read to the end of the final response's headers; return why it fails, or "" if it passes."""
    while True:
        line = readline(MAX_LINE)
        if not line:
            return "connection closed without a response"
        text = line[:200].decode("latin-1").strip()
        version, code, reason, *_ = *text.split(None, 2), "", "", ""
        if not (version.startswith("HTTP/1.") and len(code) == 3 and code.isdecimal()):
            return f"invalid status line: {text}"
        while line not in (b"\r\n", b"\n"):
            if not line.endswith(b"\n"):
                return "incomplete response headers"
            line = readline(MAX_LINE)
        status = int(code)
        if status not in INTERIM or status == SWITCHING_PROTOCOLS:
            return "" if status in PASSING else f"{status} {reason}"
