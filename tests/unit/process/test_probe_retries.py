"""How often a readiness probe is repeated."""

from __future__ import annotations

import socket
from errno import EALREADY, ECONNREFUSED, EHOSTUNREACH, ENOENT, ETIMEDOUT
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.events import Ready
from lowsuper.probes.command import ExecProbe
from lowsuper.probes.runner import FileProbe, PathWatch, ProbeRunner
from lowsuper.probes.sockets import TcpProbe, UnixProbe

MS = SECOND // 1000
BACKOFF = [each * MS for each in (20, 40, 80, 160, 320, 640, 1000, 1000)]


class ClosedPort:
    """Stands in for the event loop, the network namespace and the socket of a probe."""

    def __init__(self, kind, *, starting=1, errno=ECONNREFUSED, pause=None):
        self.time = 0
        self.errno = errno
        runner = ProbeRunner(self, "web", 1, lambda *_: None, starting=range(starting), pause=pause)
        target = "//127.0.0.1:80/" if kind == "http" else "127.0.0.1:80"
        worker = object() if kind == "http" else None
        TcpProbe(runner, self, self, target, conflicts=None, http_worker=worker)

    def intervals_until(self, seconds):
        times = [self.time]
        while self.time < seconds * SECOND:
            self.time, call = self.timer
            times.append(self.time)
            call()
        return [later - earlier for earlier, later in pairwise(times)]

    def now(self):
        return self.time

    def set_timer(self, _key, at, call):
        self.timer = at, call

    def open_socket(self, *_):
        return self

    def connect_ex(self, _address):
        return self.errno

    def close(self, *_):
        return -1

    fileno = unwatch = close_fd = close


def test_refused_http_probe_is_quick_at_first_and_once_a_second_after_a_minute():
    port = ClosedPort("http")
    assert max(port.intervals_until(3)) <= 50 * MS
    port.intervals_until(61)
    assert set(port.intervals_until(300)) == {SECOND}


@pytest.mark.parametrize(
    ("kind", "options"),
    [("tcp", {}), ("http", {"starting": 1000}), ("http", {"errno": EHOSTUNREACH})],
)
def test_other_attempts_back_off(kind, options):
    assert ClosedPort(kind, **options).intervals_until(3) == BACKOFF


def test_failing_command_backs_off(monkeypatch):
    """Each attempt may be a failed login, and too many of them lock an account."""
    failure = SimpleNamespace(status=1 << 8, failure=None, timed_out=False)
    monkeypatch.setattr(ExecProbe, "_spawn", lambda probe: probe._on_result(failure))
    loop = ClosedPort("tcp")
    runner = ProbeRunner(loop, "db", 1, lambda *_: None, starting=range(1))
    ExecProbe(
        runner,
        SimpleNamespace(loop=loop),
        None,
        SimpleNamespace(argv=[b"login"], command_shell="/bin/sh"),
    )
    assert loop.intervals_until(3) == BACKOFF


def test_refusals_do_not_postpone_the_backoff_of_other_failures():
    port = ClosedPort("http")
    port.intervals_until(2)
    port.errno = EHOSTUNREACH
    assert set(port.intervals_until(5)[1:]) == {SECOND}


@pytest.mark.parametrize("kind", ["tcp", "http"])
@pytest.mark.parametrize(
    ("pause", "starting", "expected"),
    [(50, 1, 50), (3000, 1, 3000), (50, 100, 200), (50, 2000, 1000), (3000, 2000, 3000)],
)
def test_ready_every_is_fixed_unless_many_daemons_are_starting(kind, pause, starting, expected):
    port = ClosedPort(kind, starting=starting, pause=pause * MS)
    assert set(port.intervals_until(90)) == {expected * MS}


@pytest.mark.parametrize(
    ("errno", "hosts"), [(ECONNREFUSED, ["127.0.0.1", "::1"]), (ETIMEDOUT, ["127.0.0.1"])]
)
def test_first_address_with_a_listener_decides(errno, hosts):
    world, tried = ClosedPort("tcp"), []
    world.connect_ex = lambda address: tried.append(address[0]) or errno
    runner = ProbeRunner(world, "web", 1, lambda *_: None)
    TcpProbe(runner, world, world, "localhost:80", conflicts=None)
    assert tried == hosts


@pytest.mark.parametrize("kind", ["file", "unix"])
def test_path_that_appears_without_an_event_is_found(tmp_path, kind):
    """inotify reports neither a new mount nor a file in /proc or /sys."""
    path = tmp_path / "flag"
    timers, events = [], []
    loop = Mock(now=lambda: 0, set_timer=lambda _key, _at, call: timers.append(call))
    view = Mock(is_rootless=False, is_private=lambda _: False, locate=str, call=lambda call: call())
    view.open_socket = socket.socket
    view.connect = lambda *_: 0 if path.exists() else ENOENT
    runner = ProbeRunner(loop, "web", 1, lambda _, event: events.append(event))
    if kind == "file":
        FileProbe(runner, PathWatch(Mock(), view, str(path)), "flag", before=None)
    else:
        UnixProbe(runner, Mock(), view, str(path), "flag", conflicts=None, uid=0)
    path.touch()
    timers.pop()()
    assert events[-1] == Ready(1)


def test_http_health_check_waits_for_a_busy_listener_until_its_timeout():
    loop, view = Mock(now=lambda: 0), Mock()
    view.open_socket().connect_ex.return_value = EALREADY
    runner = ProbeRunner(loop, "web", 1, Mock(), once=True, timeout=30 * SECOND)
    TcpProbe(runner, loop, view, "//127.0.0.1:80/", conflicts=None, http_worker=Mock())
    _, deadline, _ = loop.set_timer.call_args.args
    assert deadline == 30 * SECOND
