"""The Debian package stops its units when it is removed, but not when it is upgraded."""

from __future__ import annotations

from machine import ROOT

# Hide the unit of "provision.sh install", and any policy that forbids stopping services.
PRERM = """unshare --mount sh -ec '
mount -t tmpfs tmpfs /usr/local/lib
[ ! -e /usr/sbin/policy-rc.d ] || mount --bind /bin/true /usr/sbin/policy-rc.d
sh /run/prerm $0' """


def test_units_are_stopped_on_removal_only(machine):
    machine.write("/run/prerm", (ROOT / "vagrant/debian/lowsuper.prerm").read_text())
    machine.write("/etc/lowsuper/removed.ini", "[daemon:a]\ncommand = sleep 1000\n")
    try:
        machine.run("systemctl start lowsuper@removed")
        for action, state in (("upgrade", "active"), ("remove", "inactive")):
            machine.run(PRERM + action)
            assert machine.run("systemctl is-active lowsuper@removed || :").strip() == state
    finally:
        machine.run("systemctl stop lowsuper@removed; rm /run/prerm /etc/lowsuper/removed.ini")
