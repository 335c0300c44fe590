"""Following output and events while the configuration changes."""

from contextlib import ExitStack

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import find_children
from tests.support.polling import wait_until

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


@pytest.mark.parametrize(("old", "new"), [("first", "second"), ("first", "buffer")])
def test_follower_that_is_behind_finishes_the_old_log_first(masters, tmp_path, old, new):
    masters.start(DAEMON + LOGS[old])
    with Client(socket_of(masters)) as follower, Client(socket_of(masters)) as client:
        if "one" not in follower.done("logs", name="d", follow=True)["lines"]:
            read_until(follower, "one")
        backlog = [f"{number:0100}" for number in range(30_000)]
        with (tmp_path / old).open("a") as log:
            log.writelines(f"{line}\n" for line in backlog)
        masters.write(DAEMON.replace("echo one", "echo two") + LOGS[new])
        client.done("apply")
        wait_until(lambda: "two" in client.done("logs", name="d")["lines"])
        lines = []
        while "two" not in lines[-10:]:
            lines += follower.next()["lines"]
    assert lines.index("two") == len(backlog)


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


def talker(word, keys="", name="w"):
    return (
        f"[daemon:{name}]\ncommand = echo {word}$REPLICA; exec sleep 1000\nmin_uptime = 0\n{keys}"
    )


def edition(text, options=""):
    return f"[lowsuper]\nedition = 2\n{options}{talker('idle', name='other')}{text}"


def apply(masters, text):
    masters.write(text)
    with Client(socket_of(masters)) as client:
        ticket = client.done("apply")["ticket"]
        client.done("wait", ticket=ticket, **{"for": "verdict"})


@pytest.mark.parametrize("log", ["", "log = ring\n", "log = {T}/%(replica).log\n"])
def test_follower_of_a_set_gains_added_and_returning_replicas(masters, log):
    masters.start(edition(talker("a", f"replicas = 1\n{log}")))
    follower = masters.launch("logs", "-f", "w")
    follower.wait_output("a1")
    apply(masters, edition(talker("a", f"replicas = 2\n{log}")))
    follower.wait_output("w-2 .*a2")
    apply(masters, edition(""))
    apply(masters, edition(talker("b", f"replicas = 1\n{log}")))
    follower.wait_output("w-1 .*b1")
    apply(masters, edition(talker("c", f"replicas = 1\n{log}")))
    follower.wait_output("w-1 .*c1")
    assert [line[-2:] for line in follower.lines] == ["a1", "a2", "b1", "c1"]


def test_follower_of_both_streams_gains_the_standard_error_of_a_new_daemon(masters):
    masters.start(edition(""))
    follower = masters.launch("logs", "-f", "--both")
    follower.wait_output("idle")
    apply(masters, edition(talker("oops >&2; echo fine", "log_stderr = {T}/errors\n")))
    follower.wait_output(r"w \(stderr\) .*oops")
    assert sum("idle" in line for line in follower.lines) == 1


def test_relative_log_is_followed_through_releases_with_few_workers(masters, tmp_path):
    def release(number):
        (tmp_path / f"r{number}").mkdir()
        return edition(talker(f"release{number}", "log = w.log\n"), f"chdir = {{T}}/r{number}\n")

    master = masters.start(release(0))
    follower = masters.launch("logs", "-f", "w")
    for number in range(5):
        follower.wait_output(f"release{number}")
        apply(masters, release(number + 1))
    follower.wait_output("release5")
    # A log is read until the reload after its last use. That of release 3 can still have been in
    # use just after release 4 was loaded.
    wait_until(lambda: len(find_children(master.pid, "lowsuper-worker")) <= 3)


def test_events_of_a_selection_equal_those_that_everything_has_for_it(masters):
    def read_names(client):
        events = iter(client.next, None)
        return [(each["daemon"], each["event"]) for each in events if each["daemon"]]

    words = ("up", "up again")
    keys = "overlap = true\nready = log:up\ngroups = site\n"
    master = masters.start(edition(talker("up", f"replicas = 1\n{keys}")))
    with ExitStack() as stack:
        clients = [stack.enter_context(Client(socket_of(masters))) for _ in range(4)]
        clients[0].done("wait", names=["*"])
        for client, names in zip(clients, ([], ["w"], ["site"], ["w*"]), strict=True):
            client.done("events", names=names)
        for text in (talker("up", f"replicas = 2\n{keys}"), "", *(talker(x, keys) for x in words)):
            apply(masters, edition(text))
        assert master.stop() == 0
        everything, *selections = map(read_names, clients)
    expected = [each for each in everything if each[0] != "other"]
    assert {"w-2", "w", "w~1"} <= {name for name, _ in expected}
    assert selections == [expected] * 3
