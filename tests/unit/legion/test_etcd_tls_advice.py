"""The advice for a server's certificate that is rejected."""

from __future__ import annotations

import pytest

ssl = pytest.importorskip("ssl")
pytest.importorskip("etcd3gw")

from lowsuper.legion.etcd import client  # noqa: E402


@pytest.mark.parametrize(
    ("code", "message", "advice"),
    [
        (20, "unable to get local issuer certificate", "set legion-etcd-ca"),
        (10, "certificate has expired", "check the clocks"),
        (64, "IP address mismatch", "use a host name or address"),
    ],
)
def test_only_an_unknown_issuer_calls_for_another_ca(code, message, advice):
    error = ssl.SSLCertVerificationError()
    error.verify_code, error.verify_message = code, message
    assert f"{message}; {advice}" in client._explain_cause(error)
