"""Notification sockets while reading is paused by the rate limit."""

from __future__ import annotations

import socket
from contextlib import closing

from lowsuper.linux.loop import Loop
from lowsuper.notify import receive


def test_socket_opened_during_a_pause_is_watched_once(tmp_path, monkeypatch):
    monkeypatch.setattr(receive, "SHARE", 0)  # any datagram starts a pause
    monkeypatch.chdir(tmp_path)
    with closing(Loop()) as loop, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        notifications = receive.Notifications(
            loop, path="", instance=str, post=print, say=print, changed=print
        )
        with closing(notifications):
            sender.sendto(b"READY=1", notifications._open("first"))
            loop.run_turn(lambda: None)
            assert notifications._is_paused
            notifications._open("second")
            loop.run_turn(lambda: None)
            assert not notifications._is_paused
