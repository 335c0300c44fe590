"""Run a file under the supervisor for which it was written, and compare what its daemons see."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys

import pytest

from tests.support.masters import DEADLINE, wait_file

THEIRS = {"SUPERVISOR_ENABLED", "SUPERVISOR_PROCESS_NAME", "SUPERVISOR_GROUP_NAME"}
OURS = {"PARENT_LOWSUPER", "LISTEN_FDS", "LISTEN_PID", "LISTEN_FDNAMES"}
OF_THE_USER = {"HOME", "USER", "LOGNAME"}  # lowsuper sets these for the user; supervisord does not
OF_THE_TEST = {"TEST_MASTER_MARK", "PWD", "OLDPWD", "SHLVL", "_"}


def find_other(name):
    """Return the path of a program of the tests' environment."""
    path = os.path.join(os.path.dirname(sys.executable), name)
    if not os.path.exists(path):
        pytest.skip(f"needs: {name} (pip install .[test])")
    return path


@contextlib.contextmanager
def running(*words, cwd, env=None):
    """Run another supervisor, in its own session, until the end of the block."""
    with subprocess.Popen(
        words,
        cwd=cwd,
        env={**os.environ, **(env or {})},
        stdin=subprocess.PIPE,  # stays open, like a terminal
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE)


def take(directory, names):
    """Return and remove the output of the named `show.py` instances."""
    found = {}
    for name in names:
        path = wait_file(directory / name)
        shown = json.loads(path.read_text())
        path.unlink()
        others = THEIRS | OURS | OF_THE_USER | OF_THE_TEST
        # lowsuper does not pass its own variables on to daemons.
        others |= {key for key in shown["env"] if key.startswith("LOWSUPER_")}
        found[name] = {
            "argv": shown["argv"],
            "cwd": shown["cwd"],
            "umask": shown["umask"],
            "env": {key: text for key, text in shown["env"].items() if key not in others},
            **{key: shown["status"][key].split() for key in ("Uid", "Gid")},
            "stdin": shown["fds"]["0"].partition(":")[0],
        }
    return found
