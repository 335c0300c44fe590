"""A user's entries, state directory and temporary files."""

import os
from unittest.mock import Mock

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
