"""The private copy of the host's resolv.conf."""

from __future__ import annotations

from contextlib import closing

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.jail import resolver
from lowsuper.linux.loop import EventLoop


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


def test_copy_follows_a_resolver_that_starts_later(files, tmp_path):
    host, upstream = files
    copy = tmp_path / "copy"
    with closing(EventLoop()) as loop, copy.open("wb") as file:
        loop.set_timer("limit", loop.now() + 20 * SECOND, lambda: pytest.fail("no update"))
        with closing(resolver.ResolverFile(loop, build, file.fileno(), print, lambda: None)):
            upstream.write_text("nameserver 192.0.2.1\n")
            host.write_text("nameserver 127.0.0.53\n")
            while "192.0.2.1" not in copy.read_text():
                loop.run_once(lambda: None)
            upstream.write_text("nameserver 192.0.2.2\n")
            while "192.0.2.2" not in copy.read_text():
                loop.run_once(lambda: None)


def test_local_cache_gives_way_to_the_servers_of_systemd_resolved(files):
    host, upstream = files
    host.write_text("nameserver 127.0.0.1\n")
    upstream.write_text("nameserver 192.0.2.1\n")
    assert b"192.0.2.1" in build()
