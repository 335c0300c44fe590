"""Callback order and error handling in the event loop."""

from __future__ import annotations

import json
import os
import select
import signal

import pytest

from lowsuper.linux import loop as loops
from lowsuper.linux.loop import HANGUP, READ, EventLoop
from tests.support.control import Client, socket_of
from tests.support.effort import times
from tests.support.events import killed
from tests.support.installed import install_with_archive
from tests.support.masters import DAEMONS, DEADLINE, RUNTIME, Master, needs_root


def test_requests_are_handled_after_earlier_events():
    """A stop that arrives with the exec report must treat the daemon as running."""
    loop, called = EventLoop(), []
    order_fd, orders_end = os.pipe()
    news_fd, news_end = os.pipe()
    try:
        loop.watch(order_fd, READ, lambda: called.append("order"), run_last=True)
        loop.watch(news_fd, HANGUP, lambda: called.append("news"))
        os.write(orders_end, b"q")
        os.close(news_end)
        loop.run_once(lambda: None)
        assert called == ["news", "order"]
    finally:
        loop.close()
        for fd in (order_fd, orders_end, news_fd):
            os.close(fd)


@pytest.mark.parametrize("count", [1, loops.MAX_EVENTS, 3 * loops.MAX_EVENTS])
def test_timer_fires_after_earlier_events_and_is_not_starved(count):
    """The timerfd becomes ready first, and the other descriptors stay ready forever."""
    loop, handled, missed = EventLoop(), set(), []
    fds = [os.eventfd(0) for _ in range(count)]
    try:
        for fd in fds:
            loop.watch(fd, READ, lambda fd=fd: handled.add(fd))
        loop.set_timer("test", loop.now(), lambda: missed.append(set(fds) - handled))
        loop._arm()
        assert select.select([loop._timer_fd], [], [], DEADLINE)[0]
        for fd in fds:
            os.eventfd_write(fd, 1)
        for _ in range(8):
            loop.run_once(lambda: None)
        assert missed == [set()]
    finally:
        loop.close()
        for fd in fds:
            os.close(fd)


def test_timer_that_expires_after_the_poll_waits_for_the_next_one():
    loop, called = EventLoop(), []
    slow, exited = os.eventfd(1), os.eventfd(0)

    def stall():
        loop.unwatch(slow)
        os.eventfd_write(exited, 1)
        loop.set_timer("late", loop.now(), lambda: called.append("late"))

    try:
        loop.watch(slow, READ, stall)
        loop.watch(exited, READ, lambda: (loop.unwatch(exited), called.append("exit")))
        loop.set_timer("early", loop.now(), lambda: called.append("early"))
        loop._arm()
        assert select.select([loop._timer_fd], [], [], DEADLINE)[0]
        while "late" not in called:
            loop.run_once(lambda: None)
        assert called == ["early", "exit", "late"]
    finally:
        loop.close()
        os.close(slow)
        os.close(exited)


def test_stale_event_is_not_delivered_to_a_reused_descriptor():
    loop, called = EventLoop(), []
    first, reused, idle = os.eventfd(1), os.eventfd(1), os.eventfd(0)

    def reuse_descriptor():
        called.append("first")
        loop.unwatch(reused)
        os.dup2(idle, reused, inheritable=False)
        loop.watch(reused, READ, lambda: called.append("new"))

    try:
        loop.watch(first, READ, reuse_descriptor)
        loop.watch(reused, READ, lambda: called.append("old"), run_last=True)
        loop.run_once(lambda: None)
        assert called == ["first"]
    finally:
        loop.close()
        for fd in (first, reused, idle):
            os.close(fd)


@pytest.fixture
def pipe():
    fds = os.pipe()
    os.write(fds[1], b"x")
    yield fds[0]
    for fd in fds:
        os.close(fd)


def test_callback_error_is_logged_and_loop_continues(pipe, monkeypatch):
    """The descriptor is suspended, because it stays readable and would cause a busy loop."""
    monkeypatch.setattr(loops, "SUSPEND_TIME", 50_000_000)
    errors, calls = [], []
    loop = EventLoop(errors.append)

    def fail():
        calls.append(loop.now())
        raise RuntimeError("out of luck")

    try:
        loop.watch(pipe, READ, fail)
        loop.set_timer("a", 1, fail)
        loop.set_timer("b", 2, lambda: calls.append("b"))
        while len(calls) < 4:
            loop.run_once(lambda: None)
        assert "b" in calls
        first, last = [each for each in calls if each != "b"][-2:]
        assert last - first >= 50_000_000
        assert 1 <= len(errors) <= 2, "the same is not told again and again"
        assert "fail, continuing" in errors[0]
        assert "RuntimeError: out of luck (" in errors[0]
        loop.unwatch(pipe)  # while the descriptor is suspended
    finally:
        loop.close()


def test_callback_error_propagates_without_error_handler(pipe):
    loop = EventLoop()
    try:
        loop.watch(pipe, READ, lambda: 1 // 0)
        with pytest.raises(ZeroDivisionError):
            loop.run_once(lambda: None)
    finally:
        loop.close()


@pytest.mark.parametrize(("events", "sleeps", "given"), [(1, True, 1), (3, True, 0), (1, False, 0)])
def test_light_iteration_yields_cpu_once(monkeypatch, events, sleeps, given):
    """Starting a thousand daemons takes many busy iterations; none of them may add a delay."""
    pauses, pipes = [], [os.pipe() for _ in range(events)]
    monkeypatch.setattr(loops, "sleep", pauses.append)
    loop = EventLoop()
    try:
        for read_fd, write_fd in pipes:
            os.write(write_fd, b"x")
            loop.watch(read_fd, READ, loop.yield_cpu)
        loop.run_once(loop.yield_cpu, block=sleeps)
        assert len(pauses) == given
    finally:
        loop.close()
        for fd in (fd for pipe in pipes for fd in pipe):
            os.close(fd)


class FullEpoll:
    """An epoll that temporarily runs out of kernel resources."""

    def __init__(self, real, refusals):
        self._real, self._refusals = real, refusals

    def register(self, fd, mask):
        if self._refusals:
            raise OSError(self._refusals.pop(), "no room")
        self._real.register(fd, mask)

    def __getattr__(self, name):
        return getattr(self._real, name)


def test_descriptor_is_registered_later_if_epoll_is_full(pipe, monkeypatch):
    monkeypatch.setattr(loops, "SUSPEND_TIME", 20_000_000)
    errors, calls = [], []
    loop = EventLoop(errors.append)
    loop._epoll = FullEpoll(loop._epoll, [loops.ENOMEM, loops.ENOSPC])
    try:
        loop.watch(pipe, READ, lambda: calls.append("read"))
        while not calls:
            loop.run_once(lambda: None)
        assert len(errors) == 1
    finally:
        loop.close()
    assert select.select([pipe], [], [], 0)[0] == [pipe]


@pytest.mark.slow
@needs_root
@pytest.mark.timing
def test_master_loop_iterations_are_short(masters, tmp_path, tmp_path_factory):
    """LOWSUPER_EFFORT=15 tries it with thousands of daemons."""
    count = max(200, times(200))
    lines = [f"attach-daemon2 = name=d{number},cmd=sleep 1000\n" for number in range(count)]
    path, report = masters.write("".join(lines)), tmp_path / "turns"
    # A source tree has no archive, so its master pins all modules in one iteration.
    python = install_with_archive(tmp_path / "installation", tmp_path_factory).python

    class Watched(Master):
        program = (str(python), str(DAEMONS / "loop_timing.py"), str(report))

    environ = {RUNTIME: str(masters.runtime)}
    master = masters.adopt(Watched(str(path), cwd=tmp_path, env=environ)).wait_ready()
    master.signal(signal.SIGUSR1)  # logs the status of each daemon
    master.wait_line(f"d{count - 1}: up")  # or its imports and those for a client would add up
    with Client(socket_of(masters)) as client:
        client.done("status")
        masters.write("".join(lines).replace("name=d0,cmd=sleep 1000", "name=d0,cmd=sleep 1001"))
        assert list(client.done("apply")["changes"]["changed"]) == ["d0"]
        master.wait_started("d0")
        client.done("signal", "*", signal="KILL")
        for _ in range(count):
            master.wait_event("DaemonDied", status=killed(signal.SIGKILL), within=60)
    master.signal(signal.SIGHUP)
    master.wait_event("ReloadCompleted", within=60)
    assert master.stop(60) == 0
    turns = [json.loads(line) for line in report.read_text().splitlines()]
    assert len(turns) > 10
    assert max(turn["busy"] for turn in turns) < 20
    # On a busy host, the master waits for the cloned child to be scheduled.
    assert max(turn["slept"] for turn in turns) < 3000


def test_timers_with_equal_deadlines_fire_in_the_order_they_were_set():
    """Timer keys of different shapes share one event loop."""
    loop, called = EventLoop(), []
    keys, now = [("daemon", "reap"), "reap", ("daemon", 1)], loop.now()
    try:
        for key in keys:
            loop.set_timer(key, now, lambda key=key: called.append(key))
        loop.run_once(lambda: None)
        assert called == keys
    finally:
        loop.close()
