"""The lock and the environment of a pull, without a registry."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack

import pytest

from lowsuper.image import activity, logins, turns
from lowsuper.image.cache import ImageCache


@pytest.fixture
def cache(tmp_path):
    (tmp_path / "scratch").mkdir()
    return ImageCache(str(tmp_path))


def test_pull_does_not_wait_for_a_stalled_one(cache, tmp_path):
    with turns.take_turn(cache, "a", pytest.fail):
        (holder,) = tmp_path.glob("scratch/*/holder")
        os.utime(holder, (0, time.time() - turns.STALL_TIMEOUT - 1))
        with turns.take_turn(cache, "a", pytest.fail):
            pass
        activity.report()
        assert time.time() - holder.stat().st_mtime < turns.STALL_TIMEOUT
    assert list(tmp_path.glob("scratch/*")) == []


def test_pull_that_has_waited_makes_no_other_wait(cache):
    with ExitStack() as first:
        first.enter_context(turns.take_turn(cache, "a", pytest.fail))
        with turns.take_turn(cache, "a", first.close), turns.take_turn(cache, "a", pytest.fail):
            pass


def test_pull_continues_if_its_lock_cannot_be_created(tmp_path):
    with turns.take_turn(ImageCache(str(tmp_path / "missing")), "a", pytest.fail):
        activity.report()


def test_credential_helpers_keep_their_environment_unless_access_is_denied(monkeypatch, tmp_path):
    monkeypatch.delenv("REGISTRY_AUTH_FILE", raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "missing"))
    assert logins.build_environment("/empty") is None

    def deny(*_):
        raise PermissionError

    with monkeypatch.context() as patch:
        patch.setattr(os, "open", deny)
        environment = logins.build_environment("/empty")
    assert environment == {**os.environ, "XDG_RUNTIME_DIR": "/empty"}
