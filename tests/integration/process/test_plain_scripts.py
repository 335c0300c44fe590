"""Scripts without a #! line, which uWSGI's daemon options run through a shell."""

from __future__ import annotations

import errno

import pytest

from lowsuper.check.command import read_and_check
from lowsuper.core.spec.command import parse_command
from lowsuper.process.program import look_up_program


@pytest.fixture(autouse=True)
def script(masters):
    path = masters.directory / "work"
    path.write_text('echo "ran [$1] in ${BASH:-sh}"\nexec sleep 1000\n')
    path.chmod(0o755)
    return path


@pytest.mark.parametrize(
    ("text", "shell"),
    [
        ("attach-daemon = {T}/work 'a b'", ".*sh"),
        ("env = PATH=/bin:{T}\nbinsh = /bin/bash\nattach-daemon2 = cmd=work 'a b'", ".*/bash"),
    ],
)
def test_option_runs_the_script(masters, text, shell):
    masters.begin(text).wait_output(rf"ran \[a b\] in {shell}")


def test_section_refuses_the_script(masters):
    master = masters.begin("[daemon:work]\ncommand = {T}/work\n")
    master.wait_event("StartFailed", name="work", errno=errno.ENOEXEC)


@pytest.mark.parametrize(
    ("start", "is_error"),
    [
        ("attach-daemon =", False),
        ("smart-attach-daemon2 = {T}/pid", False),
        ("cron = -1 -1 -1 -1 -1", False),
        ("[daemon:work]\ncommand =", True),
    ],
)
def test_check_agrees_with_the_start(masters, script, start, is_error):
    _, problems = read_and_check([str(masters.write(f"{start} {script}\n"))], runs_commands=False)
    assert any(each.is_error for each in problems) == is_error


def test_process_of_a_smart_daemon_can_be_recognized(script):
    program = look_up_program(parse_command(str(script)), (), "/", "/bin/sh")
    assert program.script_path == str(script)
