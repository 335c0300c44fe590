"""Which command lines show that an orphan is a copy of its daemon."""

import pytest

from lowsuper.pidfile.copies import parse_final_exec, runs_command


@pytest.mark.parametrize(
    ("actual", "command", "expected"),
    [
        (("/usr/bin/python3", "/usr/bin/gunicorn", "app"), ("gunicorn", "app"), True),
        (("server", "--port", "80"), ("/opt/server", "--port", ""), True),
        (("gunicorn: master [app]",), ("gunicorn", "app"), True),
        (("unicorn master -l 8000",), ("unicorn", "-l", "8000"), True),
        (("unicorn worker[0] -l 8000",), ("unicorn", "-l", "8000"), False),
        (("php", "artisan", "export"), ("php", "artisan", "queue:work"), False),
        (("git", "master", "x"), ("git", "daemon"), False),
        (("logger", "-t", "worker"), ("./worker",), False),
        (("python3", "helper.py"), ("python3", ""), False),
        (("python3", "-m", "helper"), ("python3", "-m", ""), False),
        (("node", "app.js", "80"), ("node", "app.js", ""), True),
        ((), ("worker",), False),
    ],
)
def test_copy_runs_the_command_of_its_daemon(actual, command, expected):
    assert runs_command(actual, command) == expected


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("#!/bin/sh\ncd /srv\nexec server \\\n  -v 2>&1\n\n# end\n", ("server", "-v")),
        ("cd /srv && exec server", ("server",)),
        ('exec server "$@"', ("server", "-n", "a b")),
        ("exec php artisan $TASK", ()),
        ("case $1 in\nexport)\n  exec helper\n  ;;\nesac\nexec worker", ("worker",)),
        ("(\n  exec helper\n) &\nworker", ()),
        ("exec helper &", ()),
        ("", ()),
    ],
)
def test_only_the_last_line_of_a_script_tells_what_it_becomes(script, expected):
    assert parse_final_exec(script, ("-n", "a b")) == expected
