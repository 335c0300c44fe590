"""Test that Debian 12's kernels lack only the features that `lowsuper doctor` reports."""

from __future__ import annotations

import json

import pytest
from machine import on_demand

pytestmark = [pytest.mark.xdist_group("machine"), on_demand]

JAIL = """[uwsgi]
namespace = /srv/jail:cell
namespace-overlay = true
attach-control-daemon = sh -c 'echo written >/note; cat /note; hostname'
"""


def test_doctor_finds_nothing_missing(machine):
    rows = json.loads(machine.run("lowsuper doctor --json || :"))["rows"]
    assert {row["name"] for row in rows if row["state"] == "missing"} == set()


@pytest.mark.parametrize("more", ["", "namespace-user = true\n"])
def test_overlay_of_a_jail_is_written_to_and_its_root_is_not(machine, more):
    machine.run(
        "mkdir -p /srv/jail/bin /srv/jail/proc; cp /bin/busybox /srv/jail/bin\n"
        "for name in cat hostname sh; do ln -sf busybox /srv/jail/bin/$name; done"
    )
    machine.write("/srv/jail.ini", JAIL + more)
    said = machine.run("lowsuper /srv/jail.ini; ls /srv/jail; rm -r /srv/jail /srv/jail.ini")
    assert {"written", "cell"} <= set(said.splitlines())
    assert "note" not in said
