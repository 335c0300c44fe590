"""Parsing of the logging keys."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon import keys, logs
from lowsuper.core.spec.values import OutputTarget
from tests.support.pure.config_world import load_lines, warnings_of


@pytest.mark.parametrize(
    ("text", "output"),
    [
        ("stdout", OutputTarget("stdout")),
        ("stderr", OutputTarget("stderr")),
        ("null", OutputTarget("null")),
        ("/dev/stdout", OutputTarget("stdout")),
        ("/proc/self/fd/2", OutputTarget("stderr")),
        ("/dev/null", OutputTarget("null")),
        ("/var/log/web.log", OutputTarget("file", path="/var/log/web.log")),
        ("./web", OutputTarget("file", path="./web")),
        ("ring", OutputTarget("ring", size=256 << 10)),
        ("ring:64k", OutputTarget("ring", size=64 << 10)),
        ("/dev/console", OutputTarget("file", path="/dev/console")),
    ],
)
def test_output(text, output):
    assert keys.NAMES["log"].parse(text) == output


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "must not be empty"),
        ("sdtout", "journal or a path containing a slash"),
        ("/var/log/", "a directory"),
        ("/var/log/..", "a directory"),
        ("/a\0b", "NUL"),
        ("ring:", "invalid size"),
        ("ring:1k", "between 4k and 64M"),
        ("ring:1G", "between 4k and 64M"),
        (
            "rings:64k",
            "journal or a path containing a slash",
        ),
    ],
)
def test_invalid_output_is_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        logs.parse_output(text)


def test_log_option_sets_the_default_for_daemons():
    spec = load_lines(
        "log = ring:64k",
        "attach-daemon2 = name=web,cmd=a",
        "attach-daemon2 = name=db,cmd=b,log=stderr",
        "attach-daemon2 = name=login,cmd=c,tty=/dev/tty1",
    )
    found = [daemon.log for daemon in spec.daemons]
    assert found == [OutputTarget("ring", size=64 << 10), OutputTarget("stderr"), None]


def test_log_placeholder_remains_a_placeholder():
    spec = load_lines("log = /x/all.log", "attach-daemon = web --log %(log)")
    assert (spec.daemons[0].log, spec.daemons[0].command.text) == (None, "web --log /x/all.log")
    spec = load_lines("set-ph = log=/x/all.log", "attach-daemon = web --log %(log)")
    assert (spec.daemons[0].log, spec.daemons[0].command.text) == (None, "web --log /x/all.log")


def test_invalid_log_is_ignored():
    (warning,) = warnings_of("log = verbose", "attach-daemon = web")
    assert "journal or a path containing a slash" in str(warning)
