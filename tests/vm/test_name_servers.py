"""The Debian VMs take their name servers from DHCP, not from the host that built them."""

from __future__ import annotations

import pytest
from machine import on_demand, open_machine

pytestmark = [pytest.mark.xdist_group("machines"), on_demand]

# QEMU's restricted network offers no name server, so the guest serves a lease to itself.
SERVE = """
ip link add near type veth peer name far
ip netns add far
ip link set far netns far
ip -n far address add 192.0.2.1/24 dev far
ip -n far link set far up
printf '%s\\n' 'start 192.0.2.5' 'end 192.0.2.5' 'interface far' 'lease_file /run/leases' \\
  'option subnet 255.255.255.0' 'option dns 192.0.2.53 192.0.2.54' >/run/udhcpd.conf
ip netns exec far busybox udhcpd /run/udhcpd.conf
sed s/eth0/near/ /etc/systemd/network/eth0.network >/etc/systemd/network/near.network
systemctl restart systemd-networkd
"""


def test_resolv_conf_lists_the_name_servers_of_the_lease(disk, tmp_path):
    with open_machine(disk, tmp_path) as machine:
        assert "nameserver" not in machine.wait("cat /etc/resolv.conf")
        machine.run(SERVE)
        found = machine.wait("grep ^nameserver /etc/resolv.conf")
        assert found == "nameserver 192.0.2.53\nnameserver 192.0.2.54\n"
        assert machine.run("ss -Hlntu 'sport != 22 and sport != 68'") == ""
