"""A failure leaves the forwarder's descriptors open, because their owner closes them later."""

from __future__ import annotations

import gc
import socket
from unittest.mock import MagicMock

import pytest

from lowsuper.network import forwarder


@pytest.mark.parametrize("step", ["buffer", "report"])
def test_unexpected_error_does_not_close_a_borrowed_socket(monkeypatch, step):
    monkeypatch.setattr(forwarder, "_MAX_UNSENT", None)
    monkeypatch.setattr(forwarder.discard, "receive", MagicMock(side_effect=TypeError))
    steps = {
        "buffer": forwarder._reserve_send_buffer,
        "report": forwarder.Forwarder(MagicMock(), "net", -1)._on_report,
    }
    with socket.socket() as sock:
        with pytest.raises(TypeError):
            steps[step](sock.fileno())
        gc.collect()
        assert sock.getsockname() == ("0.0.0.0", 0)
