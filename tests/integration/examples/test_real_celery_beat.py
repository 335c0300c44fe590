"""Test that Celery beat runs on only one legion node, using the example from uWSGI's manual.

The example uses bf-cbc, which uWSGI itself cannot load with OpenSSL 3. Three nodes share the
configuration. Each has a private /tmp, and the highest UUID wins the election.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.support.legion.virtual_network import VirtualNetwork
from tests.support.masters import needs_root
from tests.support.polling import attempts

pytestmark = needs_root

LINES = """\
[uwsgi]
master = true
socket = :3031
legion-mcast = mylegion 225.1.1.1:9191 90 bf-cbc:mysecret
legion-smart-attach-daemon = mylegion /tmp/celery-beat.pid celery beat --pidfile=/tmp/celery-beat.pid
"""  # noqa: E501
OWN_TMP = """\
if [ "$1" = /tmp ]; then mkdir -p "$0$2" && mount --bind "/tmp$2" "$0$2"; fi
mount --rbind "$0" /tmp
cd "$0"
shift 2
exec "$@"
"""
TAKEOVER = 60.0
"""Seconds: a tolerance, and celery's own start on a busy machine."""


@pytest.fixture
def wire():
    found = VirtualNetwork(3)
    yield found
    found.close()


class Machines:
    """Masters that share one configuration file, each with a private /tmp."""

    def __init__(self, masters, wire):
        self.nodes = {}
        directory = masters.directory
        path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
        inside = str(directory).startswith("/tmp/")
        for number, place in wire.places.items():
            home = Path(f"{directory}/tmp{number}")
            home.mkdir()
            tmp = ("/tmp", str(directory)[4:]) if inside else ("", "")
            prefix = (*place.prefix, "unshare", "--mount", "--propagation=private")
            prefix += ("sh", "-ec", OWN_TMP, str(home), *tmp)
            self.nodes[number] = masters.begin(
                LINES, name=f"beat{number}.ini", prefix=prefix, env={"PATH": path}
            )

    def find_beats(self):
        """Return the nodes that run a celery beat, with its pid."""
        found = {}
        for number, node in self.nodes.items():
            node.drain()
            for pid in node.family():
                # Setup commands name the test's directory, which contains "celery_beat".
                if b"celery beat" in read_line(pid).replace(b"\0", b" "):
                    found[number] = pid
        return found

    def wait_beat(self, *others):
        """Wait until one instance runs, with its pidfile, on a node that is not in `others`."""

        def find_new():
            found = self.find_beats()
            assert len(found) < 2, found
            for number, pid in found.items():
                pidfile = self.nodes[number].home / "celery-beat.pid"
                if number not in others and pidfile.exists() and pidfile.read_text():
                    assert int(pidfile.read_text()) == pid
                    return number
            return None

        for _ in attempts(
            lambda: "\n".join(each.text for each in self.nodes.values()), TAKEOVER, 0.1
        ):
            if (number := find_new()) is not None:
                break
        return number


def read_line(pid):
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


@pytest.mark.slow
def test_celery_beat_runs_on_one_node(wire, masters):
    masters.allow_survivors()
    machines = Machines(masters, wire)
    for number, node in machines.nodes.items():
        node.home = Path(f"{masters.directory}/tmp{number}")
    first = machines.wait_beat()
    assert machines.nodes[first].stop() == 0
    second = machines.wait_beat(first)
    machines.nodes[second].kill()  # the smart daemon survives only until the lease expires
    third = machines.wait_beat(first, second)
    assert machines.nodes[third].stop() == 0
    assert not machines.find_beats()
