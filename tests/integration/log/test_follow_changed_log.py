"""Following the output of a daemon whose `log` changes."""

import pytest

from tests.support.control import Client, socket_of

DAEMON = "[daemon:d]\ncommand = echo one; exec sleep 1000\nmin_uptime = 0\n"
LOGS = {"buffer": "", "first": "log = {T}/first\n", "second": "log = {T}/second\n"}


def read_until(client, text):
    while text not in client.next().get("lines", ()):
        pass


@pytest.mark.parametrize(
    ("old", "new"), [("first", "second"), ("buffer", "first"), ("first", "buffer")]
)
def test_follower_moves_to_the_new_log(masters, old, new):
    masters.start(DAEMON + LOGS[old])
    with Client(socket_of(masters)) as follower, Client(socket_of(masters)) as client:
        if "one" not in follower.done("logs", name="d", follow=True)["lines"]:
            read_until(follower, "one")
        masters.write(DAEMON.replace("echo one", "echo two") + LOGS[new])
        client.done("apply")
        read_until(follower, "two")


def test_follower_says_that_it_shows_only_the_end_of_the_new_log(masters, tmp_path):
    masters.start(DAEMON + LOGS["first"])
    follower = masters.launch("logs", "-f", "-n", "3", "d")
    follower.wait_output("one")
    (tmp_path / "second").write_text("early\n" * 9)
    masters.write(DAEMON + LOGS["second"])
    assert masters.launch("apply").wait() == 0
    follower.wait_line("d: .*last 3 lines")


@pytest.mark.parametrize("old", ["buffer", "first"])
def test_follower_of_several_daemons_gains_the_new_log(masters, old):
    other = "[daemon:e]\ncommand = sleep 1000\n"
    masters.start(other + DAEMON + LOGS[old])
    follower = masters.launch("logs", "-f")
    follower.wait_output("d . one")
    masters.write(other + DAEMON.replace("echo one", "echo two") + LOGS["second"])
    assert masters.launch("apply").wait() == 0
    follower.wait_output("d . two")
