"""The plan for early daemons. tests/vm/test_early.py boots with one."""

from __future__ import annotations

from lowsuper.config.read.files import load_config
from lowsuper.init.early import build_records, compute_checksum


def test_plan_contains_the_command_of_an_early_daemon(tmp_path):
    (file := tmp_path / "init.ini").write_text(
        "[daemon:a]\ncommand = sleep 4711\nstart = early\nchdir = /\n"
    )
    spec = load_config([str(file)], {})
    *_, last = build_records(spec, list(spec.daemons))
    assert b"4711" in last


def test_plan_depends_on_a_file_of_variables_but_has_none_of_its_values(tmp_path):
    def build_plan(dotenv):
        (tmp_path / ".env").write_text(dotenv)
        spec = load_config([str(file)], {})
        return b"".join(build_records(spec, list(spec.daemons)))

    (file := tmp_path / "init.ini").write_text(
        "[lowsuper]\nedition = 2\ndotenv = .env\n[daemon:a]\ncommand = sleep 1\nstart = early\n"
    )
    plan = build_plan("KEY=hunter1")
    assert b"hunter" not in plan
    assert build_plan("KEY=hunter1") == plan != build_plan("KEY=hunter2")


def test_checksum_is_fnv_1a():
    assert compute_checksum(b"foobar") == 0x85944171F73967E8
