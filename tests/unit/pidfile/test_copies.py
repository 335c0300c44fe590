"""Which command lines show that an orphan is a copy of its daemon."""

import pytest

from lowsuper.pidfile.copies import runs_command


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
        ((), ("worker",), False),
    ],
)
def test_copy_runs_the_command_of_its_daemon(actual, command, expected):
    assert runs_command(actual, command) == expected
