"""Test user and group lookup in a jail's passwd and group files."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.base.errors import SpawnPlanError
from lowsuper.core.spec.model import MasterSpec
from lowsuper.core.spec.values import ConfigOrigin
from lowsuper.linux import passwd
from lowsuper.process.user import resolve_identity, resolve_master

ORIGIN = ConfigOrigin("jail.ini", 1, "uid", "")
PASSWD = "root:x:0:0::/:/bin/sh\nweb:x:1234:1235:Web:/srv/web:/bin/sh\n\nbroken:x:y:z::/:\n"
GROUP = "root:x:0:\nweb:x:1235:\nlogs:x:77:web,root\nbroken\nmail:x:8:web\n"


@pytest.fixture
def jail_files(tmp_path):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "passwd").write_text(PASSWD)
    (tmp_path / "etc" / "group").write_text(GROUP)
    yield tmp_path
    passwd.use_files(None)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs: root")
def test_identity_in_a_jail_uses_the_jails_passwd(jail_files):
    passwd.use_files(passwd.read_files(str(jail_files)))
    identity = resolve_identity("web", None, ORIGIN)
    assert (identity.uid, identity.gid, identity.home) == (1234, 1235, "/srv/web")
    assert set(identity.groups) == {1235, 77, 8}
    assert resolve_identity("1234", None, ORIGIN).gid == 1235
    assert resolve_identity(None, "logs", ORIGIN).gid == 77


@pytest.mark.skipif(os.geteuid() != 0, reason="needs: root")
def test_no_initgroups_omits_supplementary_groups(jail_files):
    passwd.use_files(passwd.read_files(str(jail_files)))
    spec = MasterSpec(name="x", user="web", add_groups=("mail",))
    assert set(resolve_master(spec).groups) == {1235, 77, 8}
    identity = resolve_master(spec.replace(no_initgroups=True))
    assert (identity.uid, identity.gid, identity.groups) == (1234, 1235, (8,))
    assert (identity.name, identity.home) == ("web", "/srv/web")


@pytest.mark.parametrize(
    ("user", "group", "reason"),
    [
        ("nobody", None, "unknown user"),
        ("4000000001", None, "cannot determine the primary group: uid has no passwd entry"),
        (None, "tty", "unknown group"),
        ("wep", None, "unknown user; did you mean web?"),
    ],
)
def test_user_of_the_host_is_unknown_in_a_jail(jail_files, user, group, reason):
    passwd.use_files(passwd.read_files(str(jail_files)))
    with pytest.raises(SpawnPlanError, match=reason.replace("?", r"\?")):
        resolve_identity(user, group, ORIGIN)


def test_links_and_pipes_lead_to_no_file_of_the_host(tmp_path):
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc" / "passwd").symlink_to("/../../../../../../etc/passwd")
    os.mkfifo(tmp_path / "etc" / "group")
    files = passwd.read_files(str(tmp_path))
    assert files.users == []
    assert files.groups == {}
    (tmp_path / "etc" / "real").write_text(PASSWD)
    (tmp_path / "etc" / "passwd").unlink()
    (tmp_path / "etc" / "passwd").symlink_to("/etc/real")
    assert [user.pw_name for user in passwd.read_files(str(tmp_path)).users] == ["root", "web"]
