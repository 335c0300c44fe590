"""Small files that expand to a large configuration are refused."""

import pytest

from lowsuper.check.command import main

DAEMON = "uwsgi: {attach-daemon: sleep 1}\n"
FILES = {
    "empty-lists.yaml": DAEMON + "x: &a\n" + "  a: []\n" * 600 + "y: *a\n" * 600,
    "section-names.yaml": DAEMON + f"x: &a {'x' * 100_000}\n" + "*a : {}\n" * 400,
    "keys.yaml": DAEMON + f"x: &a {'x' * 100_000}\ny:\n" + "  *a : 1\n" * 400,
    "replicas.ini": "[daemon:a]\ncommand = sleep 1\nreplicas = 1000\n" + "env = A=1\n" * 100,
}


@pytest.mark.parametrize("name", FILES)
def test_expansion_is_refused(tmp_path, name):
    (tmp_path / name).write_text(FILES[name])
    assert main([str(tmp_path / name)]) == 78
