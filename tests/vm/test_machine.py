"""Test that `lowsuper boot` applies [machine] in a guest with lowsuper-init as PID 1."""

from __future__ import annotations

import time

import pytest
from appliances import describe
from guest import CLOCK

MACHINE = r"""
[machine]
hostname = appliance
modules = virtio_pci, virtio_net, i6300esb, evdev, button
link = eth0,dhcp
watchdog = 20s
power_button = reboot

[daemon:web]
command = sleep 100000

[daemon:smart]
command = sh -c "trap 'exit \$(cat /run/end)' TERM; while :; do sleep 1; done"
pidfile = /run/smart.pid
daemonize = true
"""
NETWORK = ("-netdev", "user,id=net,restrict=on", "-device", "virtio-net-pci,netdev=net")
WATCHDOG = ("-device", "i6300esb", "-action", "watchdog=reset")


@pytest.fixture
def boot_machine(boot):
    """Boots machines with a configuration."""

    def start(text, script, *modules, **keywords):
        wants, options = "dhcp-eth0 web smart", (*NETWORK, *WATCHDOG, *CLOCK)
        return boot(script, **describe(text, *modules, wants=wants, options=options, **keywords))

    return start


def test_machine_from_boot_to_power_off(boot_machine):
    modules = ("virtio_pci", "virtio_net", "i6300esb", "evdev", "button")
    guest = boot_machine(MACHINE, "machine.py", *modules)
    first = guest.wait("environment")
    assert first["comm"] == "lowsuper-init"
    assert first["hostname"] == "appliance"
    assert {"cpu", "memory", "pids"} <= set(first["controllers"])
    assert "inet 10.0.2.15/24" in first["address"]
    assert "LOWSUPER_INIT_FD" not in first["environment"]
    assert guest.wait("restarts")["restarts"] < 60
    clock = guest.wait("rtc")
    assert clock["said"] == "set to the modification time of /run/seed"
    assert 0 <= clock["now"] - 1_900_000_000 < 60
    assert abs(clock["rtc"] - time.time()) < 60
    assert clock["by_kernel"] == ""
    second = guest.wait("why", 120.0)
    assert second["survived"] is True
    assert second["hostname2"] == "changed"  # boot steps run only once
    guest.command("system_powerdown")
    guest.wait_off()
    assert "shutdown (lowsuper-init: reboot)" in guest.text
    assert "shutdown complete" in guest.text
    assert "left running" not in guest.text
