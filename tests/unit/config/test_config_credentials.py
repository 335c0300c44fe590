"""Which files a daemon can be given, and where there is no place for them."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon.keys import parse_credential
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.values import Credential
from tests.support.config_world import load_lines


def test_credential_is_a_name_and_a_file():
    assert parse_credential("db.key : /etc/a:b") == (Credential("db.key", "/etc/a:b"),)


@pytest.mark.parametrize("text", ["", "key", ":/x", "key:", "../x:/x", "..:/x", "a\nb:/x", "a:/\0"])
def test_credential_that_is_none_is_refused(text):
    with pytest.raises(ValueError, match=r"is not NAME:FILE|not fit for a file"):
        parse_credential(text)


@pytest.mark.parametrize(
    ("master", "daemon", "reason"),
    [
        ("namespace = /srv/jail:jailed", "", "there is no place for it in a jail"),
        ("uid = 1000", "", "the master drops its privileges"),
        ("", "root = /srv/x", "there is no place for it in a root"),
        ("", "credential = key:/other", "has a name that another one has"),
        ("uid = 1000\nmaster-as-root = true", "credential = other:/other", ""),
    ],
)
def test_credential_without_a_place_is_refused(master, daemon, reason):
    lines = [
        "[uwsgi]",
        *master.splitlines(),
        "[daemon:web]",
        "command = x",
        "credential = key:/key",
    ]
    try:
        problems = load_lines(*lines, *daemon.splitlines()).notices
    except ConfigError as error:
        problems = error.problems
    found = [each.reason for each in problems if each.origin.key == "credential" and each.is_error]
    assert [reason in each for each in found] == ([True] if reason else [])
