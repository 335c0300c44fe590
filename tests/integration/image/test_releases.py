"""A container moves to a new release with a reload, and only if that release has its programs."""

from __future__ import annotations

import pytest

from tests.support.hosts.image_host import LAYOUTS, Host
from tests.support.masters import needs_root

pytestmark = needs_root

CURRENT = f"namespace-keep-mount = /run/current:/app\n{LAYOUTS['jail']}command = /app/serve\n"


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        shell.build(Cmd=["sleep", "1000"])
        shell.output("mkdir /run/r1 /run/r2 /run/broken; ln -s r1 /run/current")
        for name in ("r1", "r2"):
            script = f"#!/bin/sh\necho {name} >/out/release; exec sleep 1000\n"
            (tmp_path / name).write_text(script)
            shell.output(f"install {name} /run/{name}/serve")
        yield shell


def test_switched_link_is_a_change_that_needs_a_reload(host):
    host.start(CURRENT)
    host.output("lowsuper apply; ln -sfn r2 /run/current")
    assert "/run/r2" in host.run("lowsuper diff")[1]
    assert "reload" in host.output("! lowsuper apply")
    host.output("lowsuper reload")
    host.wait("cat /run/out/release", "r2")
    host.output("lowsuper apply")
    host.stop()


@pytest.mark.slow
def test_reload_refuses_a_release_without_the_program(host):
    host.start(CURRENT)
    assert "/app/serve" in host.output("ln -sfn broken /run/current; ! lowsuper reload")
    host.output("lowsuper is-ready app")
    host.write(f"{CURRENT}pre_start = busybox cp /out/serve /app")
    host.output("cp /run/r2/serve /run/out; lowsuper reload")
    host.wait("cat /run/out/release", "r2")
    host.stop()


@pytest.mark.slow
def test_reload_refuses_an_image_without_the_program(host):
    host.start(LAYOUTS["jail"])
    host.build(Cmd=["missing"])
    host.output("lowsuper image pull app.ini && ! lowsuper reload && lowsuper is-ready app")
    host.stop()


@pytest.mark.slow
def test_program_behind_a_mounted_link_is_found_for_an_image(host):
    host.start(f"{LAYOUTS['daemon']}mounts = /run/current:/app\ncommand = /app/serve")
    host.output("ln -sfn r2 /run/current; lowsuper reload")
    host.wait("cat /run/out/release", "r2")
    host.stop()
