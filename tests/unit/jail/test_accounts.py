"""What a jailed master keeps and refuses when it reads its passwd and group files again."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.spec.jail import JailSpec
from lowsuper.jail import accounts
from lowsuper.linux import passwd
from lowsuper.linux.passwd import UserDatabase

APP = "app:x:1000:1000::/:\n"


@pytest.mark.parametrize("group", ["", "secret:x:77:\n"], ids=["deleted", "left"])
def test_revoked_membership_does_not_return(group):
    files = UserDatabase(APP, group)
    files.keep_deleted(UserDatabase(APP, "secret:x:77:app\n"))
    assert files.groups_of("app", 1000) == [1000]
    assert files.groups["secret"][0] == 77


def test_changed_entry_precedes_the_earlier_one():
    files = UserDatabase("app:x:2000:2000::/:\n", "app:x:2000:\n")
    files.keep_deleted(UserDatabase(APP, "app:x:1000:\n"))
    assert [each.pw_uid for each in files.users] == [2000, 1000]
    assert files.groups["app"][0] == 2000


@pytest.mark.parametrize(
    ("image", "uid", "expected"), [(None, 0, True), ("oci:app", 0, False), (None, 1000, False)]
)
def test_only_root_outside_an_image_learns_users(monkeypatch, image, uid, expected):
    calls = []
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(accounts, "_is_root_only", lambda _: True)
    monkeypatch.setattr(passwd, "learn_files", lambda: calls.append(None))
    accounts.learn_users(JailSpec("/x", image=image))
    assert bool(calls) == expected
