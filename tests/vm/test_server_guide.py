"""Run docs/server.rst under systemd."""

from __future__ import annotations

import re
import time

import pytest
from machine import FULL_VMS, TIMEOUT

from tests.support.guides import DOCS, parse_guide

pytestmark = pytest.mark.xdist_group("machine")

CLEANUP = """set +e
lowsuper stop --all -n shop; systemctl disable --now lowsuper@shop
rm -f /etc/lowsuper/shop.ini /var/lib/redis/shop.rdb
rm /etc/systemd/user/lowsuper.service && loginctl disable-linger bot && loginctl terminate-user bot
true"""


def run_step(machine, step):
    deadline = time.monotonic() + (TIMEOUT if step.retry else 0)
    while not step.matches(output := machine.run(step.command, check=not step.retry)):
        assert time.monotonic() < deadline, f"$ {step.command}\n{output}"
        time.sleep(0.5)


def test_server_guide(machine):
    _, *parts = re.split(r"^(.+)\n=+\n", (DOCS / "server.rst").read_text(), flags=re.MULTILINE)
    sections = dict(zip(parts[::2], parts[1::2], strict=True))
    if not FULL_VMS:
        del sections["A user unit"]  # the container has no login manager
        if "memory" not in machine.run("cat /sys/fs/cgroup/cgroup.controllers"):
            del sections["Limits"]
    try:
        for step in parse_guide("".join(sections.values())):
            if step.command == "reboot":
                machine.reboot()
                machine.wait("test -e /var/lib/redis/shop.rdb && systemctl is-active lowsuper@shop")
            else:
                run_step(machine, step)
    finally:
        machine.run(CLEANUP)
