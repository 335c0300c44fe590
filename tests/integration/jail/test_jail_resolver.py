"""The private copy of the host's resolv.conf."""

from __future__ import annotations

import pytest

from lowsuper.jail import resolver


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(resolver, "HOST_FILE", str(tmp_path / "host"))
    monkeypatch.setattr(resolver, "UPSTREAM_FILE", str(tmp_path / "upstream"))
    return tmp_path / "host", tmp_path / "upstream"


def build():
    return resolver.private_resolv_conf(has_pasta=False)


def test_stub_address_in_a_comment_is_no_server(files):
    host, upstream = files
    host.write_text("# 127.0.0.53 is the systemd-resolved stub resolver.\nnameserver 192.0.2.1\n")
    upstream.write_text("# No DNS servers known.\n")
    assert b"192.0.2.1" in build()
