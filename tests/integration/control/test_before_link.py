"""`apply --release` runs the `before_link` oneshots while the link names the old release."""

from __future__ import annotations

import json
import os
import socket

import pytest

from tests.integration.control import test_apply_release as releases
from tests.integration.control.test_apply_release import WAIT, add_release, assert_deployed, start
from tests.support.masters import wait_file

CONFIG = releases.CONFIG.replace("type = oneshot\n", "type = oneshot\nbefore_link = true\n")
RECORD = "echo $(readlink ../../current) $COLOR >>../../seen"


@pytest.fixture
def root(masters):
    add_release(masters.directory, "v1")
    (masters.directory / "current").symlink_to("releases/v1")
    return masters.directory


def test_link_moves_only_after_the_oneshot(masters, root):
    start(masters, CONFIG)
    result = masters.run("apply", "--release", add_release(root, "v2", f"{RECORD}; exit 3"))
    assert result.returncode == 1
    assert_deployed(masters, "v1")

    # The release needs a new option, and a program that the link does not lead to yet.
    good = add_release(root, "v3", RECORD)
    (good / "server").symlink_to("/bin/sh")
    text = CONFIG.replace("edition = 2", "edition = 2\nenv = COLOR=green")
    masters.write(text.replace("sh web.sh", "{T}/current/server web.sh"))
    changes = json.loads(masters.run("diff", "--json", "--release", good).stdout)["changes"]
    assert changes["before_link"] == ["migrate"]
    result = masters.run("apply", "--json", "--release", good)
    assert json.loads(result.stdout)["runs"].keys() == {"migrate", "web"}
    assert_deployed(masters, "v3")
    assert (root / "seen").read_text().splitlines() == ["releases/v1", "releases/v1 green"]
    assert masters.run("diff").stdout == "no changes\n"


def test_error_in_the_candidate_precedes_the_oneshot(masters, root):
    start(masters, CONFIG)
    with socket.create_server(("127.0.0.1", 0)) as rival:
        masters.write(f"{CONFIG}listen = 127.0.0.1:{rival.getsockname()[1]}\n")
        assert masters.run("apply", "--release", add_release(root, "v2", RECORD)).returncode == 1
    assert_deployed(masters, "v1")
    assert not (root / "seen").exists()


def test_later_apply_cancels_a_release_that_is_not_published(masters, root):
    start(masters, CONFIG)
    first = masters.launch("apply", "--release", str(add_release(root, "v2", WAIT)))
    wait_file(root / "began")
    assert masters.run("apply", "--no-block").returncode == 0
    (root / "continue").touch()
    assert first.wait() == 1
    assert masters.run("apply").returncode == 0
    assert os.readlink(root / "current") == "releases/v1"


def test_without_the_key_the_link_moves_first_and_there_is_one_attempt(masters, root):
    start(masters)
    result = masters.run("apply", "--release", add_release(root, "v2", f"{RECORD}; exit 3"))
    assert result.returncode == 1
    assert (root / "seen").read_text() == "releases/v2\n"
