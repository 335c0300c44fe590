"""The files of listening sockets."""

from __future__ import annotations

import os
import stat

from lowsuper.linux.files import closing_fd
from lowsuper.linux.listener import remove_stale_socket


def test_stale_socket_with_a_long_name_is_removed(tmp_path):
    path = tmp_path / ("x" * 100)
    os.mknod(path, stat.S_IFSOCK | 0o600)
    with closing_fd(os.open(tmp_path, os.O_PATH)) as dir_fd:
        remove_stale_socket(path.name, dir_fd, None)
    assert not path.exists()
