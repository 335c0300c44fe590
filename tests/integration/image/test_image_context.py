"""Commands that run in the container of an image."""

from __future__ import annotations

import subprocess
import sys
import tarfile

import pytest

from tests.support.control import Client, socket_of
from tests.support.images import build_image, require
from tests.support.jails import own_mounts
from tests.support.masters import DAEMONS, DEADLINE, RUNTIME, needs_root, status_of

pytestmark = needs_root


@pytest.fixture(autouse=True)
def _private_mounts():
    with own_mounts():
        yield


@pytest.mark.parametrize(
    "layout", ["[daemon:app]\nimage = {}", "namespace-image = {}\n[daemon:app]"]
)
def test_enter_and_exec_get_the_environment_of_the_image(masters, tmp_path, layout):
    files = {"/opt/show": "#!/bin/sh\necho $GREETING $HOME\n"}
    variables = ["PATH=/opt:/bin", "GREETING=hello", "HOME=/opt"]
    build_image(tmp_path / "app.tar", files=files, Env=variables, Cmd=["sleep", "1000"])
    settings = layout.format("oci-archive:{T}/app.tar")
    master = masters.start(f"[uwsgi]\nimage-dir = {{T}}/images\n{settings}\n")
    target = master.pid if layout.startswith("namespace") else master.pid_of("app")
    for words in (("enter", str(target)), ("exec", "app")):
        output = subprocess.check_output(
            [sys.executable, "-m", "lowsuper", *words, "--", "show"],
            stdin=subprocess.DEVNULL,
            env={RUNTIME: f"{masters.directory}/.run"},
            timeout=DEADLINE,
        )
        assert output == b"hello /opt\n"
    master.stop()


def start_image(masters, keys):
    image = "image = oci-archive:{T}/app.tar"
    return masters.start(f"[uwsgi]\nimage-dir = {{T}}/images\n[daemon:app]\n{image}\n{keys}\n")


def test_missing_working_directory_is_created_in_the_overlay(masters, tmp_path):
    link = {"type": tarfile.SYMTYPE, "linkname": "/tmp"}
    build_image(tmp_path / "app.tar", files={"/srv": link}, Cmd=["sh", "-c", "pwd -P; sleep 1000"])
    master = start_image(masters, "chdir = /srv/new/app")
    master.wait_output("^/tmp/new/app$")
    assert master.stop() == 0
    assert not list(tmp_path.glob("images/**/new"))


@pytest.mark.parametrize(("number", "main"), [("1", "2"), ("2", "2"), ("3", "3")])
def test_main_pid_is_a_number_in_the_container(masters, tmp_path, number, main):
    """The reaper is 1, the daemon 2, and its child 3."""
    program = f"{tmp_path}/names_main"
    subprocess.run([require("cc"), "-o", program, f"{DAEMONS}/names_main.c"], check=True)
    build_image(tmp_path / "app.tar", program, Cmd=[program, number])
    master = start_image(masters, "ready = notify")
    with Client(socket_of(masters)) as client:
        client.wait("ready", "app")
        assert status_of(client.daemon("app")["pid"])["NSpid"].split()[-1] == main
    assert master.stop() == 0
