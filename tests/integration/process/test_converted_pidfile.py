"""The `pre_start` that `convert` gives Celery removes only the pidfile of an earlier container."""

import os
import shlex
import subprocess

import pytest

from lowsuper.convert.pidfiles import removal_command
from tests.support.masters import DEADLINE, needs_root


@needs_root
@pytest.mark.parametrize(
    ("prepare", "is_kept"),
    [
        pytest.param("touch -d @1 pid", False, id="earlier container"),
        pytest.param("sleep 0.05; touch pid; sleep 0.05", True, id="this container"),
        pytest.param("mkfifo pid; touch -d @1 pid", True, id="no regular file, as /dev/null"),
    ],
)
def test_only_the_pidfile_of_an_earlier_container_is_removed(tmp_path, prepare, is_kept):
    # With `expand_command = systemd`, no shell reads the line.
    command = shlex.join(shlex.split(removal_command("pid")))
    container = ["unshare", "--pid", "--fork", "--mount-proc"]
    script = f"{prepare}; {command}"
    subprocess.run([*container, "sh", "-c", script], cwd=tmp_path, timeout=DEADLINE, check=True)
    assert os.path.exists(tmp_path / "pid") == is_kept
