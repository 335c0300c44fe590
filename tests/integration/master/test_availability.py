"""Services stay up, and requests are carried out, despite broken releases and scarce resources."""

import os
import resource
import signal
import time

import pytest

from lowsuper import Client, ClientError
from tests.support.control import socket_of
from tests.support.masters import DEADLINE, is_alive, send, wait_gone, wait_text
from tests.support.polling import wait_until

WEB = "[daemon:web]\ncommand = sleep 1000\n"


def pids(client):
    return {name: each.pid for name, each in client.status().items() if each.is_active}


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "keys", ["", "overlap = true", "backoff = 1ms..1ms", "pidfile = {}/pid\ndaemonize = true"]
)
def test_restart_fails_if_the_process_exits_before_min_uptime(masters, keys):
    masters.allow_survivors()
    masters.start(f"{WEB}min_uptime = 1h\n{keys.format(masters.directory)}\n")
    reported = []

    def kill_new_process(daemons):
        # `restart` judges the first run that it sees. It has seen one that it reports twice.
        (web,) = daemons
        reported.append(web.pid)
        if web.is_active and web.pid != old and reported.count(web.pid) == 2:
            send(web.pid, signal.SIGKILL)
            if "backoff" in keys:  # hide the restart delay from `restart`
                wait_until(lambda: pids(client).get("web", web.pid) != web.pid, "no retry")

    with Client(socket_of(masters)) as client:
        old = pids(client)["web"]
        with pytest.raises(ClientError) as raised:
            client.restart("web", timeout=DEADLINE, tell=kill_new_process)
        assert raised.value.code == "failed"
        assert is_alive(old) == ("overlap" in keys)
        client.stop("web")


@pytest.mark.slow
def test_min_uptime_deadline_survives_reexec(masters):
    masters.start(f"{WEB}overlap = true\n")
    with Client(socket_of(masters)) as client:
        old = pids(client)["web"]
        client.restart("web", wait=False)
        deadline = client.wait("web")["web"].min_uptime_until
        client.reexec()
        assert deadline is not None
        assert client.status()["web"].min_uptime_until == deadline or time.monotonic() >= deadline
        wait_gone(old)
        assert time.monotonic() >= deadline


def test_start_reruns_a_finished_oneshot_only_by_name(masters):
    masters.start(f"{WEB}requires = init\n[daemon:init]\ntype = oneshot\ncommand = true\n")
    with Client(socket_of(masters)) as client:
        for name, runs in (("web", 1), ("*", 1), ("init", 2)):
            client.start(name, timeout=DEADLINE)
            assert client.status()["init"].run == runs


@pytest.mark.slow
def test_overloaded_master_obeys_and_releases_descriptors(masters):
    looping = "[daemon:c{}]\ncommand = false\nbackoff = 1ms..1ms\n"
    text = f"logto = {masters.directory}/log\n{WEB}" + "".join(map(looping.format, range(100)))
    master = masters.begin(f"[lowsuper]\n{text}")
    wait_text(masters.directory / "log", "c99")
    with Client(socket_of(masters)) as client:
        wait_until(lambda: client.status("c99")["c99"].run > 8, "no restarts")
        assert len(os.listdir(f"/proc/{master.pid}/fd")) < 1000
        old = pids(client)["web"]
        client.stop("web", timeout=DEADLINE)
        assert not is_alive(old)
    assert master.stop() == 0


@pytest.mark.slow
@pytest.mark.parametrize("order", ["", "after = d0\n"])
def test_running_daemons_keep_their_descriptors_across_a_reload(masters, order):
    section = "[daemon:d{}]\ncommand = sleep 1000\nbackoff = 100ms..100ms\n"
    sections = [section.format(number) for number in range(40)]
    sections[1] += order
    master = masters.start("".join(sections), prefix=("prlimit", "--nofile=128:128"))
    with Client(socket_of(masters)) as client:

        def is_replaced():
            master.drain()
            now = pids(client)
            return all(now.get(name, pid) != pid for name, pid in before.items())

        for _ in range(3):
            before = pids(client)
            assert 10 < len(before) < 40
            sections.reverse()
            masters.write("".join(sections))
            client.reload()
            wait_until(is_replaced, "a daemon that was running did not start again")
    assert master.stop() == 0


def test_touch_is_not_lost_while_no_descriptor_is_free(masters):
    trigger = masters.directory / "trigger"
    trigger.touch()
    master = masters.start(f"{WEB}touch = {trigger}\n")
    old = master.pid_of("web")
    limits = resource.prlimit(master.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, (3, limits[1]))
    trigger.write_text("changed")
    wait_gone(old)
    resource.prlimit(master.pid, resource.RLIMIT_NOFILE, limits)
    assert master.stop() == 0
