"""The files of listening sockets."""

from __future__ import annotations

import os
import stat

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.values import Endpoint
from lowsuper.linux import listener
from lowsuper.linux.files import closing_fd
from lowsuper.linux.listener import remove_stale_socket
from tests.support.masters import NOBODY, needs_root
from tests.support.spawn.spawning import in_child


def test_stale_socket_with_a_long_name_is_removed(tmp_path):
    path = tmp_path / ("x" * 100)
    os.mknod(path, stat.S_IFSOCK | 0o600)
    with closing_fd(os.open(tmp_path, os.O_PATH)) as dir_fd:
        remove_stale_socket(path.name, dir_fd, None)
    assert not path.exists()


def test_forgotten_sockets_are_neither_examined_nor_closed(monkeypatch):
    monkeypatch.setattr(listener, "_open", {})
    monkeypatch.setattr(listener, "_unclaimed", {})
    endpoint = Endpoint("127.0.0.1:0", "tcp", "127.0.0.1", 0)
    fd = listener.Listener("stats", endpoint, None, (-1, -1)).fd
    listener.forget_all()
    os.close(fd)
    assert listener.list_inodes() == set()


@needs_root
def test_inaccessible_socket_is_kept_and_its_owner_is_named(tmp_path):
    tmp_path.chmod(0o777)
    os.mknod(tmp_path / "s", stat.S_IFSOCK | 0o600)
    os.chown(tmp_path / "s", 4711, -1)

    def act():
        with pytest.raises(KernelError) as caught:
            remove_stale_socket("s", dir_fd, None)
        return str(caught.value)

    with closing_fd(os.open(tmp_path, os.O_PATH)) as dir_fd:
        assert "uid 4711" in in_child(act, uid=NOBODY)
    assert (tmp_path / "s").exists()
