"""The plan for early daemons. tests/vm/test_early.py boots with one."""

from __future__ import annotations

from lowsuper.config.read.files import load_config
from lowsuper.init.early import build_records


def test_plan_contains_the_command_of_an_early_daemon(tmp_path):
    (file := tmp_path / "init.ini").write_text(
        "[daemon:a]\ncommand = sleep 4711\nstart = early\nchdir = /\n"
    )
    spec = load_config([str(file)], {})
    *_, last = build_records(spec, list(spec.daemons))
    assert b"4711" in last
