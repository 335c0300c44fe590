"""Test a Debian system whose init was switched to lowsuper by vagrant/machines/init.sh."""

from __future__ import annotations

import pytest
from machine import ROOT, on_demand, open_machine

pytestmark = [pytest.mark.xdist_group("machines"), on_demand]


def test_debian_boots_with_lowsuper_as_init(disk, tmp_path):
    with open_machine(disk, tmp_path, "appliance") as machine:
        machine.write("/srv/init.sh", (ROOT / "vagrant/machines/init.sh").read_text())
        machine.run("sh /srv/init.sh")
        machine.reboot()
        assert machine.run("readlink /proc/1/exe").endswith("/lowsuper-init\n")
        machine.run("lowsuper is-active dhcp-eth0 ssh console")
        machine.run("touch /srv/written")  # the root is not read-only
        machine.run("(sleep 1; exec lowsuper poweroff) >/dev/null 2>&1 &")
        assert machine.qemu.wait_off() == "guest-shutdown"
