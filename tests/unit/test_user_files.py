"""A user's entries, state directory and temporary files."""

from lowsuper.linux.passwd import UserDatabase


def test_files_are_read_as_by_the_c_library():
    users = "#old:x:7:7::/old:\nal:x:7:7:A\u2028B:/al:\n"
    groups = "big:x:50:bo\nbig:x:50:al\nbig:x:9:al\nblank:x:51:bo, al\n#off:x:10:al\nshort:x:52\n"
    files = UserDatabase(users, groups)
    assert [each.pw_name for each in files.users] == ["al"]
    assert files.groups_of("al", 7) == [7, 50, 51]
    assert files.groups["short"] == (52, ())
