"""The description of a failed request to etcd."""

from __future__ import annotations

from http.client import RemoteDisconnected

import pytest

exceptions = pytest.importorskip("etcd3gw.exceptions")

from lowsuper.core.base.units import SECOND  # noqa: E402
from lowsuper.legion.etcd.client import describe_error  # noqa: E402


def test_closed_connection_is_described_without_the_repr_of_an_exception():
    detail = str(("Connection aborted.", RemoteDisconnected("Remote end closed connection")))
    text = describe_error(exceptions.ConnectionFailedError(detail), SECOND)
    assert "closed" in text
    assert "RemoteDisconnected" not in text
