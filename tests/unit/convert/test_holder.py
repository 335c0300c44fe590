"""The shell that stands for a forking unit without `PIDFile`."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys

import pytest

from lowsuper.convert.systemd import holder

SHIM = """
import ctypes, os, subprocess, sys
ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER
os.dup2(1, 9)
print(subprocess.Popen(sys.argv[1:], close_fds=False).pid, file=sys.stderr, flush=True)
while True:
    try:
        os.wait()
    except ChildProcessError:
        break
"""
SERVER = "exec 3<&0; /bin/cat <&3 >/dev/null 2>&1 &"  # runs until its input is closed


def list_words(command):
    return list(holder.wrap(("/bin/sh", "-c", command), [], has_sockets=False, watches_server=True))


def start(words, **options):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([sys.executable, "-c", SHIM, *words], text=True, **pipes, **options)


def test_programs_are_found_without_the_path_of_the_unit():
    script = list_words("true")[2]
    assert script.count("grep ") == script.count("/bin/grep ")
    assert script.count("sleep ") == script.count("/bin/sleep ")


def test_failed_start_command_keeps_its_status_and_is_never_ready():
    with start(["sh", "-c", '"$@"; echo $?', "sh", *list_words("exit 78")]) as shim:
        assert shim.communicate(timeout=60)[0] == "78\n"


def test_readiness_follows_the_start_command_and_needs_no_server():
    """The command may have asked another server, such as tmux, to start the program."""
    words = list_words("sleep 0.1; echo launched")
    words[2] = words[2].replace("/bin/sleep infinity", "echo stays")
    with start(words) as shim:
        assert shim.communicate(timeout=60)[0] == "launched\n\nstays\n"


def test_server_that_forks_during_the_search_is_found(tmp_path):
    """In place of grep, a script makes the first process that is found fork and exit."""
    server = "exec 3<&0; (until [ -e go ]; do sleep 0.02; done; cat <&3 &) >/dev/null 2>&1 &"
    (tmp_path / "grep").write_text(
        '[ -e go ] && exit 1\n: >go\nwhile [ -e "$2" ]; do sleep 0.02; done\nexit 1\n'
    )
    words = list_words(server)
    words[2] = words[2].replace("/bin/grep", "sh ./grep").replace("/bin/sleep infinity", "true")
    with start(words, cwd=tmp_path) as shim:
        readiness = shim.stdout.readline()
        (tmp_path / "go").touch()  # lets the server end even if the script has not run
        assert readiness == "\n"
        assert "has exited" in shim.communicate(timeout=60)[1]


@pytest.mark.skipif(not shutil.which("bash"), reason="needs: bash")
def test_bash_ends_at_the_stop_signal_quit():
    with start(["bash", *list_words(SERVER)[1:]], preexec_fn=_reset_quit) as shim:
        pid = int(shim.stderr.readline())
        assert shim.stdout.readline() == "\n"
        os.kill(pid, signal.SIGQUIT)
        assert "has exited" not in shim.communicate(timeout=60)[1]


def _reset_quit():
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
