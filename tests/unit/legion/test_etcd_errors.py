"""The description of a failed request to etcd."""

from __future__ import annotations

from http.client import RemoteDisconnected

import pytest

exceptions = pytest.importorskip("etcd3gw.exceptions")
requests = pytest.importorskip("requests")

from lowsuper.core.base.units import SECOND  # noqa: E402
from lowsuper.legion.etcd.client import describe_error  # noqa: E402


def test_closed_connection_is_described_without_the_repr_of_an_exception():
    cause = requests.ConnectionError(("Connection aborted.", RemoteDisconnected("closed")))
    error = exceptions.ConnectionFailedError(str(cause))
    error.__cause__ = error.__context__ = cause
    text = describe_error(error, SECOND)
    assert "closed" in text
    assert "RemoteDisconnected" not in text
