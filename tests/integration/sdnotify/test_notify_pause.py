"""Notification sockets while reading is paused by the rate limit."""

from __future__ import annotations

import socket
from contextlib import closing

from lowsuper.linux.loop import EventLoop
from lowsuper.sdnotify import receive


def test_socket_opened_during_a_pause_is_watched_once(tmp_path, monkeypatch):
    monkeypatch.setattr(receive, "WINDOW_BUDGET", 0)  # any datagram starts a pause
    monkeypatch.chdir(tmp_path)
    with closing(EventLoop()) as loop, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        notifications = receive.NotifyServer(
            loop, path="", identity="", instance=str, post=print, log_line=print, on_change=print
        )
        with closing(notifications):
            sender.sendto(b"READY=1", notifications._sockets._open("first"))
            loop.run_once(lambda: None)
            assert notifications._is_paused
            notifications._sockets._open("second")
            loop.run_once(lambda: None)
            assert not notifications._is_paused
