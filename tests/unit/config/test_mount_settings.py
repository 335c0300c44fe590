"""Invalid mount settings of jails and daemons."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import problems_of


@pytest.mark.parametrize(
    "lines",
    [
        "namespace-keep-mount = /a:/b:ro,Z",
        "namespace-keep-mount = /a:/b:copy",
        "namespace-keep-mount = ro:/a:/b:rw",
        "namespace-tmpfs = /",
        "namespace-tmpfs = relative",
        "namespace-tmpfs = /a:size=1m",
        "namespace-readonly = perhaps",
        "[daemon:a]\ncommand = a\nprotect_home = full",
        "[daemon:a]\ncommand = a\nprivate_tmp = true\npidfile = /tmp/a.pid",
    ],
)
def test_last_line_is_rejected(lines):
    text = f"[uwsgi]\nnamespace = /jail\nattach-daemon = b\n{lines}\n"
    (problem,) = [each for each in problems_of(text) if each.is_error]
    assert problem.origin.line == text.count("\n")
