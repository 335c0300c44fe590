"""Commands that run in the container of an image."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.images import build_image
from tests.support.jails import own_mounts
from tests.support.masters import DEADLINE, RUNTIME, needs_root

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
