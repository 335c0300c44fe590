"""What a start with `--daemonize` or `--daemonize2` prints."""

from __future__ import annotations

import re

import pytest

from tests.support.hosts.image_host import in_both_layouts
from tests.support.masters import needs_root

pytestmark = needs_root


@pytest.mark.slow
@in_both_layouts
def test_background_start_of_a_good_container_is_silent(host, layout):
    host.build_cached(Cmd=["sleep", "1000"])
    host.write(layout + "uid = 1000:1000")
    assert host.output("lowsuper app.ini --daemonize2 log") == ""
    host.output("lowsuper wait app && lowsuper shutdown")


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--daemonize", "--daemonize2"])
def test_background_start_prints_the_errors_of_check(host, option):
    host.write("env = A=@(exec://echo read >>reads)\n[daemon:web]\ncommand = /missing")
    said = host.output(f"lowsuper app.ini {option} log")
    errors = re.findall(".*: error: .*", host.output("lowsuper check app.ini", 78))
    assert said.splitlines() == [f"lowsuper: {each}" for each in errors]
    assert host.output("lowsuper shutdown -q; cat reads") == "read\n"


@pytest.mark.slow
@pytest.mark.parametrize("key", ["ready = notify", "pre_start = sleep 1000"])
def test_daemonize2_names_the_daemon_that_it_waits_for(host, key):
    host.write(f"[daemon:web]\ncommand = sleep 1000\n{key}\nstart_timeout = 4s")
    assert "waiting for web" in host.output("lowsuper app.ini --daemonize2 log")
    host.output("lowsuper shutdown")
