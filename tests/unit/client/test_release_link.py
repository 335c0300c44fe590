"""The paths and rights of `apply --release` and `diff --release`."""

from __future__ import annotations

import os
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from lowsuper.client import ClientError, Daemon
from lowsuper.client.connection import NotPermittedError
from lowsuper.client.release import stage_release
from lowsuper.client.release_link import open_link
from lowsuper.commands import table
from lowsuper.linux import proc
from lowsuper.linux.paths import staging
from tests.support.masters import needs_root

STRANGER = 12345


@pytest.fixture
def fields(tmp_path, monkeypatch):
    """The link of a jail that has the directory `shop` at /app."""
    shop = tmp_path / "shop"
    for name in ("v1", "v2"):
        (shop / "releases" / name).mkdir(parents=True)
    (shop / "current").symlink_to("releases/v1")
    (shop / "releases/latest").symlink_to("v2")
    monkeypatch.chdir(tmp_path)
    identity = [shop.stat().st_dev, shop.stat().st_ino]
    mounts = {"/app": str(shop)}
    yield {"link": "/app/current", "directory": str(shop), "identity": identity, "mounts": mounts}
    staging.select("")


def fake_master(response, uid=0):
    pid = os.getpid()
    return SimpleNamespace(name="shop", pid=pid, uid=uid, find_release_link=lambda: response)


@pytest.mark.parametrize(
    ("directory", "target"),
    [
        ("shop/releases/v2/", "releases/v2"),
        ("/app/releases/v2", "releases/v2"),
        ("releases/v2", "releases/v2"),
        ("shop/current", "releases/v1"),
        ("shop/current/../v2", "releases/v2"),
        ("shop/releases/latest", "releases/latest"),  # the path policy must see that link
    ],
)
def test_target(fields, directory, target):
    with open_link(fields) as link:
        assert link.find_target(directory) == target


@pytest.mark.parametrize("below", ["", "/web"])
def test_link_never_names_itself_through_another_path(fields, tmp_path, below):
    (tmp_path / "shop/releases/v1/web").mkdir()
    (tmp_path / "alias").symlink_to("shop")
    on_host = fields | {"link": f"{tmp_path}/shop/current", "mounts": {"/": "/"}}
    with open_link(on_host) as link:
        assert link.find_target(f"{tmp_path}/alias/current{below}") == f"releases/v1{below}"


def test_master_that_ignores_the_request_is_refused(fields):
    with pytest.raises(ClientError) as caught, stage_release(fake_master({}), "releases/v2"):
        pass
    assert caught.value.code == "old-master"


def test_other_directory_of_the_same_name_is_refused(fields):
    with pytest.raises(ClientError), open_link(fields | {"identity": [0, 0]}):
        pass


@pytest.mark.parametrize("has_dropped_root", [False, True])
@pytest.mark.parametrize(
    ("name", "mount_point", "is_allowed"),
    [
        ("current", "/", True),
        ("bin", "/", False),
        ("missing", "/", False),
        ("current", "/shop/..", False),
    ],
)
def test_another_users_master_can_name_only_a_link_to_releases(
    fields, monkeypatch, has_dropped_root, name, mount_point, is_allowed
):
    shop = fields["directory"]
    os.symlink("usr/bin", f"{shop}/bin")
    fields |= {"link": f"{shop}/{name}", "mounts": {"/": "/", mount_point: "/"}}
    master = fake_master({"release": fields}, 0 if has_dropped_root else STRANGER)
    monkeypatch.setattr(proc, "effective_ids", lambda _: (STRANGER, STRANGER))
    refusal = nullcontext() if is_allowed else pytest.raises(NotPermittedError)
    with refusal, stage_release(master, f"{shop}/releases/v2"):
        pass


@needs_root
@pytest.mark.parametrize(("directory_mode", "mode"), [(0o755, 0o600), (0o775, 0o640)])
def test_stale_lock_is_open_to_those_who_can_deploy(fields, tmp_path, directory_mode, mode):
    os.chown(tmp_path / "shop", STRANGER, STRANGER)
    (tmp_path / "shop").chmod(directory_mode)
    with open_link(fields) as link:
        os.close(link.try_lock())
        lock = (tmp_path / "shop" / link.lock_name).stat()
    assert (lock.st_uid, lock.st_gid, lock.st_mode & 0o777) == (STRANGER, STRANGER, mode)


def test_lock_leaves_an_existing_file_as_it_is(fields, tmp_path):
    other = tmp_path / "other"
    other.touch(0o400)
    with open_link(fields) as link:
        os.link(other, tmp_path / "shop" / link.lock_name)
        os.close(link.try_lock())
    assert other.stat().st_mode & 0o777 == 0o400


def test_preview_follows_only_a_staged_link(fields, tmp_path):
    (tmp_path / "alias.ini").symlink_to("shop/current/shop.ini")
    with stage_release(fake_master({"release": fields}), "releases/v2") as token:
        staging.select(token)
        for path in ("shop/current/shop.ini", "alias.ini"):
            found = os.path.realpath(staging.redirect(path, str(tmp_path)))
            assert found == f"{tmp_path}/shop/releases/v2/shop.ini"
    assert staging.redirect("alias.ini", str(tmp_path)) == "alias.ini"


@needs_root
def test_preview_ignores_a_link_that_could_not_replace_the_real_one(fields, tmp_path):
    shop = tmp_path / "shop"
    shop.chmod(0o1777)
    with stage_release(fake_master({"release": fields}), "releases/v2") as token:
        staging.select(token)
        os.lchown(shop / staging.name_staged("current", token), STRANGER, -1)
        assert staging.redirect(f"{shop}/current") == f"{shop}/current"


@pytest.mark.parametrize(
    ("releases", "cells"),
    [([None], []), (["/s/v1", None], ["v1", "-"]), (["/1/app", "/2/app"], ["1/app", "2/app"])],
)
def test_release_column(releases, cells):
    daemons = [Daemon({"name": "web", "release": each}) for each in releases]
    rows, headers = table.add_releases(table.build_rows(daemons, 0, [None] * len(daemons)), daemons)
    assert [row[headers.index("RELEASE")] for row in rows if "RELEASE" in headers] == cells
