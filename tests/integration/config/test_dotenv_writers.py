"""Root refuses a file of `dotenv` that is less protected than its configuration."""

from __future__ import annotations

import os
import pwd

import pytest

from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from lowsuper.linux import proc
from tests.support.masters import needs_root

pytestmark = needs_root

NOBODY = pwd.getpwnam("nobody")
OTHER = 54321  # a user and a group without an entry


def create(path, text, uid=0, gid=0, mode=0o644):
    path.write_text(text)
    os.chown(path, uid, gid)
    path.chmod(mode)


def find_refusal(directory, name=".env", access=()):
    """Return the error for a configuration with this `dotenv` file, or ""."""
    text = f"[lowsuper]\nedition = 2\ndotenv = -{name}\n[daemon:web]\ncommand = web\n"
    create(directory / "a.ini", text, *access)
    try:
        load_config([f"{directory}/a.ini"], {})
    except ConfigError as error:
        (problem,) = error.problems
        assert problem.origin.line == 3
        return problem.reason
    return ""


@pytest.mark.parametrize(
    ("config", "file", "advice"),
    [
        ((0, 0, 0o644), (0, OTHER, 0o640), ""),
        ((0, 0, 0o644), (OTHER, 0, 0o600), "give it to"),
        ((0, 0, 0o644), (0, OTHER, 0o660), "chmod go-w"),
        ((0, 0, 0o644), (0, 0, 0o606), "chmod go-w"),
        ((OTHER, OTHER, 0o644), (OTHER, OTHER, 0o600), ""),
        ((OTHER, OTHER, 0o644), (NOBODY.pw_uid, OTHER, 0o600), "give it to"),
        ((0, OTHER, 0o664), (0, OTHER, 0o660), ""),
        ((0, OTHER, 0o664), (0, OTHER, 0o666), "chmod go-w"),
        ((0, OTHER, 0o664), (0, OTHER + 1, 0o660), "chmod go-w"),
        ((0, OTHER, 0o664), (NOBODY.pw_uid, OTHER, 0o660), "give it to"),
        ((0, NOBODY.pw_gid, 0o664), (NOBODY.pw_uid, NOBODY.pw_gid, 0o660), ""),
        ((0, 0, 0o666), (OTHER, OTHER, 0o666), ""),
    ],
)
def test_only_writers_of_the_configuration_may_write_the_file(tmp_path, config, file, advice):
    create(tmp_path / ".env", "A=1", *file)
    refusal = find_refusal(tmp_path, access=config)
    assert advice in refusal
    assert bool(refusal) == bool(advice)


@pytest.fixture
def foreign(tmp_path):
    """A directory of another user."""
    directory = tmp_path / "foreign"
    directory.mkdir()
    os.chown(directory, OTHER, OTHER)
    return directory


def test_roots_file_is_refused_where_only_it_can_be_replaced(tmp_path, foreign):
    create(foreign / ".env", "A=1")
    assert "replace" in find_refusal(tmp_path, "foreign/.env")
    assert find_refusal(foreign) == ""


def test_owner_of_the_directory_may_own_the_file(foreign):
    create(foreign / ".env", "A=1", OTHER, OTHER)
    assert find_refusal(foreign) == ""


def test_another_users_link_is_refused_even_to_roots_file(tmp_path, foreign):
    create(tmp_path / "log", "A=1")
    (foreign / ".env").symlink_to(tmp_path / "log")
    assert "replace" in find_refusal(tmp_path, "foreign/.env")


def test_null_device_is_accepted_but_no_other_users_terminal(tmp_path):
    assert find_refusal(tmp_path, "/dev/null") == ""
    keyboard, terminal = os.openpty()
    try:
        os.fchown(terminal, OTHER, OTHER)
        os.write(keyboard, b"A=1\n\x04")
        assert "give it to" in find_refusal(tmp_path, os.ttyname(terminal))
    finally:
        os.close(keyboard)
        os.close(terminal)


@pytest.mark.parametrize("capabilities", [0, 1 << 7])
def test_other_master_is_guarded_only_if_it_has_capabilities(tmp_path, monkeypatch, capabilities):
    create(tmp_path / ".env", "A=1", OTHER, OTHER, 0o666)
    monkeypatch.setattr(os, "geteuid", lambda: NOBODY.pw_uid)
    monkeypatch.setattr(proc, "read_capabilities", lambda: {"CapEff": capabilities})
    assert bool(find_refusal(tmp_path)) == bool(capabilities)
