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
        (85, "Missing Authority Key Identifier", "reissue the certificate"),
        (92, "CA cert does not include key usage extension", "reissue the certificate"),
    ],
)
def test_only_an_unknown_issuer_calls_for_another_ca(code, message, advice):
    error = ssl.SSLCertVerificationError()
    error.verify_code, error.verify_message = code, message
    assert f"{message}; {advice}" in client._explain_cause(error)
