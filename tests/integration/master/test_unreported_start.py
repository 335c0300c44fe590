"""A stop that the master handles before the report that a program has been executed."""

from __future__ import annotations

import sys

import pytest

from tests.support.masters import (
    DOMAIN_TYPES,
    Master,
    children_of,
    domain_type_options,
    is_alive,
    status_of,
    wait_text,
)
from tests.support.polling import wait_until

# Like a master that is busy with a reload, this one has yet to see the result of execve.
LATE_MASTER = """
import sys
from lowsuper.cli import main
from lowsuper.process.daemon_run import DaemonRun

def miss_result(run, loop, *arguments, create=DaemonRun.__init__, **keywords):
    create(run, loop, *arguments, **keywords)
    DaemonRun.__init__ = create
    loop.unwatch(keywords["child"].error_fd)

DaemonRun.__init__ = miss_result
sys.exit(main())
"""

WEB = """
trap 'touch stopped; exit' TERM
echo $$ > web.pid
sleep 1000 & wait
"""


@pytest.fixture(autouse=True)
def late_master(monkeypatch):
    monkeypatch.setattr(Master, "program", (sys.executable, "-c", LATE_MASTER))


def launch(masters, domain_type, key):
    """Return a master that has not noticed that its daemon runs, and the daemon's pid."""
    (masters.directory / "web.sh").write_text(WEB)
    text = f"[daemon:web]\ncommand = sh web.sh\nchdir = {{T}}\n{key}\n"
    master = masters.begin(domain_type_options(domain_type) + text)
    pid = int(wait_text(masters.directory / "web.pid", r"(\d+)\n")[1])
    # A keeper sleeps once it has reported the pid.
    wait_until(lambda: all(status_of(x)["State"][0] == "S" for x in children_of(master.pid)))
    return master, pid


@pytest.mark.parametrize("domain_type", DOMAIN_TYPES)
def test_plain_daemon_is_stopped_gracefully(masters, domain_type):
    master, _ = launch(masters, domain_type, DOMAIN_TYPES[domain_type])
    assert master.stop() == 0
    assert (masters.directory / "stopped").exists()


@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
def test_smart_daemon_outlives_the_master(masters, domain_type):
    masters.allow_survivors()
    master, pid = launch(masters, domain_type, "pidfile = {T}/web.pid")
    assert master.stop() == 0
    assert is_alive(pid)


@pytest.mark.parametrize("domain_type", ["cgroup", "shim"])
def test_smart_daemon_is_notified_of_the_stop(masters, domain_type):
    masters.allow_survivors()
    master, _ = launch(masters, domain_type, "pidfile = {T}/web.pid\nnotifypid = true")
    assert master.stop() == 0
    wait_until((masters.directory / "stopped").exists)
