"""A user's entries, state directory and temporary files."""

import os
import shutil
from unittest.mock import Mock

from lowsuper.core.base.errors import KernelError
from lowsuper.linux import rootless
from lowsuper.linux.passwd import UserDatabase
from lowsuper.linux.paths import statedir


def test_files_are_read_as_by_the_c_library():
    users = "#old:x:7:7::/old:\nal:x:7:7:A\u2028B:/al:\n"
    groups = "big:x:50:bo\nbig:x:50:al\nbig:x:9:al\nblank:x:51:bo, al\n#off:x:10:al\nshort:x:52\n"
    files = UserDatabase(users, groups)
    assert [each.pw_name for each in files.users] == ["al"]
    assert files.groups_of("al", 7) == [7, 50, 51]
    assert files.groups["short"] == (52, ())


def test_state_home_of_another_user_is_ignored(monkeypatch):
    owners = {"/": 0, "/home/al": 7, "/home/bo": 8}

    def stat(path):
        if path.startswith("/root/"):
            raise PermissionError
        if path not in owners:
            raise FileNotFoundError
        return Mock(st_uid=owners[path])

    def find(base):
        return statedir.user_directory({"HOME": "/home/al", "XDG_STATE_HOME": base})

    monkeypatch.setattr(statedir, "os", Mock(stat=stat, geteuid=lambda: 7, path=os.path))
    assert find("/home/bo/state") == find("/root/state") == find("")
    assert find("/unmounted/state") == "/unmounted/state/lowsuper"


def test_read_only_directories_are_deleted(tmp_path, monkeypatch):
    inner = tmp_path / "run" / "cache"
    inner.mkdir(parents=True)
    inner.chmod(0o555)
    (tmp_path / "other").mkdir(0o500)
    (tmp_path / "run" / "link").symlink_to("../other")
    rmtree = shutil.rmtree

    def remove_without_root(path):
        if not inner.stat().st_mode & 0o200:
            raise PermissionError
        rmtree(path)

    monkeypatch.setattr(shutil, "rmtree", remove_without_root)
    monkeypatch.setattr(os, "geteuid", lambda: 7)
    monkeypatch.setattr(rootless, "call_once", Mock(side_effect=KernelError("unshare", 1)))
    rootless.remove_tree(str(tmp_path / "run"))
    assert not (tmp_path / "run").exists()
    assert (tmp_path / "other").stat().st_mode & 0o777 == 0o500
