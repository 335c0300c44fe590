"""Results of `check` and `run` that depend on the host's users, PATH and locale."""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from tests.support.masters import PROGRAM, needs_root


def run(*arguments, **environment):
    command = [*PROGRAM, *arguments]
    environment.setdefault("PATH", os.defpath)
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("locale", [{}, {"LC_CTYPE": "C"}, {"LC_CTYPE": "C.UTF-8"}])
def test_daemon_inherits_only_the_original_lc_ctype(locale, tmp_path):
    result = run("--runtime-dir", tmp_path, "--attach-control-daemon", "env", **locale)
    variables = dict(line.split("=", 1) for line in result.stdout.splitlines())
    assert "PATH" in variables
    assert variables.get("LC_CTYPE") == locale.get("LC_CTYPE")


def test_unknown_user_is_reported_at_its_line(tmp_path):
    path = tmp_path / "a.ini"
    path.write_text("[daemon:a]\ncommand = sleep 9\nuser = no-such-user\n")
    problems = json.loads(run("check", "--json", path).stdout)["problems"]
    assert [each["line"] for each in problems] == [3]
    assert f"{path}:3:" in run(path, "--runtime-dir", tmp_path).stderr


@needs_root
def test_check_skips_a_path_entry_that_the_user_cannot_search(tmp_path):
    tmp_path.chmod(0o700)
    (tmp_path / "sleep").write_text("#!/bin/sh\n")
    (tmp_path / "sleep").chmod(0o755)
    arguments = ("check", "--attach-daemon2", "cmd=sleep 9,uid=nobody")
    assert run(*arguments, PATH=f"{tmp_path}:{os.defpath}").returncode == 0
    assert run(*arguments, PATH=str(tmp_path)).returncode == os.EX_CONFIG


def test_log_escapes_control_characters(tmp_path):
    hook = ("--exec-as-user", ": '\x1b[2J'")
    result = run("--runtime-dir", tmp_path, *hook, "--attach-control-daemon", "env")
    assert "[2J" in result.stderr
    assert "\x1b" not in result.stderr
