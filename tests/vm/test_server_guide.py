"""Run docs/server.rst in a Debian VM with systemd."""

from __future__ import annotations

import sys
import time

from machine import TIMEOUT, on_demand, open_machine

from tests.support.guides import DOCS, Step, add_health_checks, parse_guide

pytestmark = on_demand


def run_step(machine, step):
    deadline = time.monotonic() + (TIMEOUT if step.retry else 0)
    while not step.matches(output := machine.run(step.command, check=not step.retry)):
        assert time.monotonic() < deadline, f"$ {step.command}\n{output}"
        time.sleep(0.5)


def run_guide(machine):
    steps = list(parse_guide((DOCS / "server.rst").read_text()))
    healthy = Step("lowsuper -n shop is-healthy", "healthy")
    for step in add_health_checks(steps, "redis-cli|lowsuper reexec", healthy):
        if step.command == "reboot":
            machine.reboot()
            machine.wait("test -e /var/lib/redis/shop.rdb && systemctl is-active lowsuper@shop")
        else:
            run_step(machine, step)


def test_server_guide(disk, tmp_path):
    with open_machine(disk, tmp_path) as machine:
        try:
            run_guide(machine)
        except AssertionError:
            sys.stdout.write(machine.run("journalctl --output short-monotonic --lines 100"))
            raise
