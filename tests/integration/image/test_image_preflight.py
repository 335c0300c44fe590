"""A ready container is not stopped for a start that is certain to fail."""

from __future__ import annotations

import pytest

from tests.support.hosts.image_host import IMAGE, LAYOUTS, Host
from tests.support.masters import needs_root

pytestmark = needs_root

DAEMON = f"{LAYOUTS['daemon']}mounts = /run/fixed:/fixed:ro\n"
PIDS = """lowsuper status --json app | grep -o '"pid": *[0-9][0-9]*' """
REFUSED = (
    "mounts = /run/empty:/data/file",
    "mounts = /run/empty:/data/file/below",
    "mounts = /run/script:/data",
    "mounts = /run/empty:/fixed/new",
    "mounts = /run/script:/fixed/log",
    "entrypoint = /fixed/text",
    "chdir = /data/file",
    "netns = /run/missing",
    "entrypoint = missing\nenv_expand = A=${B:-x}",
    "entrypoint = missing\nenv_default = A=x\nenvfile = -/run/missing",
    "command = ${B:-missing} 1000\nexpand_command = words",
    "pre_start = missing",
)
ACCEPTED = (
    "mounts = /run/script:/opt/own\nentrypoint = own\nenv_expand = PATH=${B:-/opt}:/bin:/usr/bin",
    "pre_start = -missing",
    "mounts = /run/script:/fixed/data/file\nentrypoint = /data/file",
    "mounts = /run/script:/fixed/dangling",
    "mounts = /run/other:/data/file\nmounts = /run/empty:/data",
    "mounts = /run/empty:/tmp/file\nprivate_tmp = true",
    "mounts = /run/fixed:/rw\nmounts = /run/empty:/rw/new\nmounts = /run/empty:/fixed/new",
)


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        shell.build(files={"/data/file": "x", "/tmp/file": "x"}, Cmd=["sleep", "1000"])
        shell.output("mkdir /run/empty /run/other /run/fixed; ln -s /data /dangling /run/fixed")
        shell.output("ln -s /dev/stdout /run/fixed/log; touch /run/fixed/text")
        shell.output(r"printf '#!/bin/sh\nexec sleep 1000\n' >/run/script; chmod +x /run/script")
        shell.start(DAEMON)
        yield shell
        shell.stop()


@pytest.mark.slow
def test_apply_keeps_the_daemon_if_its_start_cannot_succeed(host):
    before = host.output(PIDS)
    for keys in REFUSED:
        host.write(DAEMON + keys)
        host.output("lowsuper apply", 1)
        assert host.output(PIDS) == before, keys


def test_check_reports_a_missing_pre_start_program(host):
    host.write(LAYOUTS["daemon"].replace("mounts", "# mounts") + "pre_start = missing")
    assert "pre_start" in host.output("lowsuper check app.ini", 78)


@pytest.mark.slow
def test_check_warns_about_a_missing_probe_program(host):
    for program, is_reported in (("missing", True), ("sleep 0", False)):
        host.write(f"{DAEMON}env_expand = A=${{B:-x}}\nhealth = exec:{program}")
        assert (f"health={program}" in host.output("lowsuper check app.ini")) == is_reported


@pytest.mark.slow
def test_apply_accepts_paths_that_other_mounts_make_usable(host):
    for keys in ACCEPTED:
        host.write(DAEMON + keys)
        host.output("lowsuper apply")
        host.wait("lowsuper is-ready app")


def test_owner_of_an_envfile_is_judged_once_the_user_of_the_image_is_known(tmp_path):
    with Host(tmp_path) as host:
        host.build(Cmd=["id"], User="77")
        host.write(LAYOUTS["daemon"] + "envfile = /run/own")
        host.output("echo A=1 >/run/own; chmod 600 /run/own; chown 77 /run/own")
        host.output(f"lowsuper check app.ini && lowsuper image pull {IMAGE}")
        host.output("lowsuper check app.ini && chown 78 /run/own")
        assert "/run/own" in host.output("lowsuper check app.ini", 78)
