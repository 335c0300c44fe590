"""Configuration changes that a reload rejects."""

from __future__ import annotations

import pytest

from lowsuper.core.base.errors import ConfigError
from lowsuper.core.reload.changes import compare, reject_emptied_files
from lowsuper.core.spec.command import parse_command
from tests.support.config_world import CWD, MAIN, FakeEnvironment

BEFORE = {
    MAIN: "[uwsgi]\nini = more.ini\nini = spare.ini\nattach-daemon = one\n",
    f"{CWD}/more.ini": "[uwsgi]\nattach-daemon = two\n",
    f"{CWD}/spare.ini": "\n",
}


def again(**texts):
    """Read the files, and once more with other texts."""
    changed = BEFORE | {f"{CWD}/{name}.ini": text for name, text in texts.items()}
    return reject_emptied_files(
        FakeEnvironment(BEFORE).load("main.ini"), FakeEnvironment(changed).load("main.ini")
    )


@pytest.mark.parametrize("name", ["main", "more"])
@pytest.mark.parametrize("text", ["", " \n\n"])
def test_newly_empty_file_is_reported(name, text):
    with pytest.raises(ConfigError) as caught:
        again(**{name: text})
    (problem,) = caught.value.problems
    assert problem.origin.file == f"{CWD}/{name}.ini"
    assert (
        problem.reason == "empty file: loading it would stop the daemons that it previously defined"
    )


def test_previously_empty_or_commented_file_is_accepted():
    (one,) = again(more="; nothing more\n").daemons
    assert one.name == "one"
    assert len(again().daemons) == 2


def test_new_file_may_be_empty():
    main = BEFORE[MAIN].replace("spare", "new")
    assert len(again(main=main, new="").daemons) == 2


def test_dhcp_client_of_an_earlier_release_is_not_restarted():
    text = "[machine]\nlink = eth0,dhcp\n[daemon:a]\ncommand = a\n"
    after = FakeEnvironment({MAIN: text}).load("main.ini")
    by_name = {each.name: each for each in after.daemons}
    started = {name: x.replace(command=parse_command("old")) for name, x in by_name.items()}
    assert len(started) == 2
    assert compare(after, started, after).restarted == ("a",)


@pytest.mark.parametrize(
    "text",
    ["; none\n", "[lowsuper]\n", "[uwsgi]\n; attach-daemon = one\n", "[uwsgi]\nmaster = true\n"],
)
def test_last_daemon_can_be_removed(text):
    assert not again(main=text).daemons
