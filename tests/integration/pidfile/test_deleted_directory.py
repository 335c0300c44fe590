"""A relative pidfile after the master's working directory has been deleted."""

import pytest

import lowsuper
from tests.support.control import socket_of

CONFIG = """[uwsgi]
chdir = {T}/release
[daemon:cache]
command = sleep 1000
pidfile = cache.pid
daemonize = true
"""


def test_start_names_the_pidfile(masters):
    release = masters.directory / "release"
    release.mkdir()
    master = masters.start(CONFIG)
    with lowsuper.connect(socket_of(masters)) as client:
        client.stop("cache")
        release.rmdir()
        with pytest.raises(lowsuper.ClientError, match=r"cache\.pid"):
            client.start("cache", timeout=1)
        client.stop("cache")
    assert not master.has_line("internal error")
    assert master.stop() == 0
