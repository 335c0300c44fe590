"""A jail must not be able to modify the helper program."""

from __future__ import annotations

import os

from lowsuper.jail import helper_file
from lowsuper.linux.files import closing_fd


def test_helper_that_is_installed_as_a_link_is_protected_too(monkeypatch, tmp_path):
    (tmp_path / "cached").write_bytes(b"program")
    (tmp_path / "helper").symlink_to(tmp_path / "cached")
    monkeypatch.setattr(helper_file, "HELPER", str(tmp_path / "helper"))
    with closing_fd(helper_file.open_read_only(for_all_users=False)) as fd:
        is_copy = not os.path.samestat(os.fstat(fd), (tmp_path / "cached").stat())
        assert is_copy or os.fstatvfs(fd).f_flag & os.ST_RDONLY
