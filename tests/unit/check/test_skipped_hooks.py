"""The hooks whose effect `apply` owes, or has to warn about."""

from __future__ import annotations

from lowsuper.hooks.new_directories import list_new_directories, list_new_hooks
from tests.support.pure.config_world import load_text

HOOKS = """[uwsgi]
attach-daemon = true
hook-asap = mkdirs:/absolute
hook-in-jail = mkdirs:early
hook-as-user = mkdirs:late
"""


def test_new_chdir_renews_the_relative_directories_of_every_phase():
    active = load_text(HOOKS)
    moved = load_text(f"{HOOKS}chdir = /srv\n")
    assert list_new_hooks(active, active) == []
    assert [each.action.path for each in list_new_hooks(active, moved)] == ["early", "late"]
    assert [each.action.path for each in list_new_directories(active, moved)] == ["late"]
