"""`lowsuper check` warns about settings without effect, and does not reject what runs."""

import pytest

from lowsuper.check.command import read_and_check
from lowsuper.check.privileges import AS_ROOT, Privileges, privilege_warnings
from lowsuper.core.base.errors import EXIT_CONFIG


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that maps the keys with a problem to whether it is an error."""
    monkeypatch.chdir(tmp_path)

    def check(keys, command="sleep 1"):
        (tmp_path / "a.ini").write_text(f"[daemon:d]\ncommand = {command}\n{keys}\n")
        _, problems = read_and_check(["a.ini"], runs_commands=False)
        return {each.origin.key: each.is_error for each in problems}

    return check


@pytest.mark.parametrize(
    ("context", "line"),
    [
        ("type = oneshot", "stop_command = true"),
        ("type = oneshot", "reload_command = true"),
        ("restart = never", "backoff = 1s"),
        ("restart = never", "max_restarts = 3"),
        ("backoff = 1s", "max_throttle = 5"),
        ("", "on_give_up = exit"),
        ("", "touch = ./*.js"),
        ("", "touch = /usr"),
    ],
)
def test_setting_without_effect_is_a_warning(check, context, line):
    assert check(f"{context}\n{line}") == {line.split()[0]: False}
    assert not context or check(line) == {}


@pytest.mark.parametrize(
    ("keys", "is_program_an_error", "is_log_an_error"),
    [
        ("", True, True),
        ("pre_start = true", False, True),  # it writes to the log itself
        ("pre_start = +true", False, False),
        ("requires = s\n[daemon:s]\ncommand = true\ntype = oneshot", False, False),
        ("requires = s\n[daemon:s]\ncommand = true", True, True),
        ("requires = s\n[daemon:s]\ncommand = true\nready = exec:true", False, False),
        ("[uwsgi]\nhook-as-user = exec:true", False, False),
    ],
)
def test_missing_path_that_may_be_created_is_a_warning(
    check, keys, is_program_an_error, is_log_an_error
):
    found = check(f"log = /nonexistent/log\n{keys}", "/nonexistent/program")
    assert found == {"command": is_program_an_error, "log": is_log_an_error}


def test_template_is_not_run_by_a_shell(check):
    assert check("expand_command = line", "sleep ${A:-1}; ${B:-}") == {}


def test_doubled_percent_sign_before_a_placeholder(check):
    placeholder = "[uwsgi]\nset-ph = thing=m"
    assert check(placeholder, "echo '%%(thing)s'") == {"command": False}
    assert check(placeholder, "exec echo '%%''(thing)s' %(thing)") == {}


def test_root_is_not_advised_to_become_root(tmp_path):
    (tmp_path / "a.ini").write_text("[daemon:d]\ncommand = true\nnice = -5\n")
    spec, _ = read_and_check([str(tmp_path / "a.ini")], runs_commands=False)
    for uid in (0, 7):
        (warning,) = privilege_warnings(spec, Privileges(uid, frozenset(), 0, 0, {}, 0))
        assert (warning.advice == AS_ROOT) == bool(uid)


def test_file_without_a_header_names_no_section(tmp_path):
    (tmp_path / "a.ini").write_text("attach-daemon = true\n")
    _, problems = read_and_check([str(tmp_path / "a.ini")], runs_commands=False)
    assert not any("[]" in each.reason for each in problems)


@pytest.mark.parametrize(
    ("name", "text"),
    [("Procfile", "web: true\n"), ("supervisord.conf", "[program:web]\ncommand=true\n")],
)
def test_master_refuses_the_file_of_another_tool(masters, name, text):
    (masters.directory / name).write_text(text)
    master = masters.launch(str(masters.directory / name))
    assert master.wait() == EXIT_CONFIG
    assert "lowsuper convert" in master.text
