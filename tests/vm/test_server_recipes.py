"""The settings that docs/server.rst gives to systemd and needrestart."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest
from container import Container
from image import MissingError

from tests.support.guides import DOCS
from tests.support.masters import ROOT, find_program, need

GUIDE = (DOCS / "server.rst").read_text(encoding="utf-8")
NEEDRESTART = Path(sys.prefix) / "needrestart"
SLOW_MOUNT = '#!/bin/sh\nsleep 3\nexec mount --bind "$1" "$2"\n'
CONFIG = """\
[lowsuper]
edition = 2
ini = /srv/share/more.ini
[daemon:web]
command = sleep 1000
log = /srv/share/web.log
post_stop = sleep 1; touch /srv/share/stopped
"""


def find_block(text):
    (block,) = (each for each in re.findall(r"(?m)(?:^    .*\n)+", GUIDE) if text in each)
    return textwrap.dedent(block)


def boot():
    try:
        return contextlib.closing(Container())
    except MissingError as missing:
        pytest.skip(f"needs: {missing}")


@pytest.mark.slow
def test_drop_in_keeps_the_unit_within_the_life_of_a_slow_mount():
    with boot() as host:
        drop_ins = "/etc/systemd/system/lowsuper@shop.service.d"
        host.run(f"mkdir -p /srv/share /run/export {drop_ins}")
        host.write("/run/export/more.ini", "[lowsuper]\n")
        host.write("/etc/lowsuper/shop.ini", CONFIG)
        host.write("/sbin/mount.slow", SLOW_MOUNT)
        host.write("/etc/fstab", "/run/export /srv/share slow _netdev\n")
        host.write(f"{drop_ins}/override.conf", find_block("RequiresMountsFor"))
        host.run("chmod +x /sbin/mount.slow; systemctl daemon-reload")
        host.run("systemctl start srv-share.mount lowsuper@shop && test -e /run/export/web.log")
        host.run("systemctl stop srv-share.mount && test -e /run/export/stopped")


def list_ignored(settings, *programs):
    """Return the programs that needrestart ignores after reading a file of conf.d."""
    script = """
    use strict;
    my %nrconf = (blacklist => [qr(^/usr/bin/sudo$)]);
    eval shift or die $@;
    for my $exe (@ARGV) { print "$exe\\n" if grep { $exe =~ /$_/ } @{$nrconf{blacklist}} }
    """
    command = [find_program("perl"), "-e", script, settings, *programs]
    return subprocess.check_output(command, text=True).split()


def test_needrestart_ignores_the_helpers_but_not_the_master():
    packaged = (ROOT / "vagrant/debian/needrestart.conf").read_text()
    ignored = ["/usr/bin/sudo", "/usr/lib/lowsuper/1.4.0/lowsuper/lowsuper-helper"]
    assert list_ignored(packaged, "/usr/bin/python3.11", *ignored) == ignored
    ignored.append("/opt/web/venv/lib/python3.11/site-packages/~owsuper/lowsuper-helper")
    assert list_ignored(find_block("nrconf"), "/usr/bin/python3.11", *ignored) == ignored


INSTALL = f"""set -e
cp -a {NEEDRESTART}/usr {NEEDRESTART}/etc /
cd {ROOT}
{sys.executable} -c 'from pathlib import Path
from tests.support.releases import make_environment, pack_wheels
make_environment(Path("/opt/shop"))
pack_wheels(Path("/opt/shop/wheels"))'
ln -sf /opt/shop/bin/lowsuper /usr/local/bin/lowsuper
"""
PIP = (
    "/opt/shop/bin/python -m pip install --quiet --no-index --no-deps --no-compile "
    "--force-reinstall /opt/shop/wheels/lowsuper-*"
)


def is_restarted(host, settings):
    host.write("/etc/needrestart/conf.d/lowsuper.conf", settings)
    output = host.run("needrestart -b -l -r l")
    assert "NEEDRESTART-VER" in output
    return "lowsuper@shop" in output


@pytest.mark.slow
def test_needrestart_leaves_the_unit_alone_after_a_live_upgrade():
    need(NEEDRESTART.exists(), "needrestart: sh vagrant/provision.sh setup unpacks it")
    with boot() as host:
        host.run(INSTALL + PIP)
        host.write("/etc/lowsuper/shop.ini", "[daemon:web]\ncommand = sleep 1000\n")
        host.run("systemctl start lowsuper@shop")
        assert not is_restarted(host, "")
        time.sleep(4)  # needrestart compares whole seconds, with a tolerance of two
        host.run(f"{PIP} && lowsuper reexec --all")
        guide = find_block("nrconf")
        # needrestart examines the script only if the interpreter has one of these paths.
        is_known = bool(re.match(r"/usr/(local/)?bin/python", os.path.realpath(sys.executable)))
        assert is_restarted(host, re.sub(".*blacklist_interp.*", "", guide)) == is_known
        assert not is_restarted(host, guide)
