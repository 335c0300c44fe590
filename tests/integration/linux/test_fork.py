"""Workers never return into the master's code and never outlive the master."""

from __future__ import annotations

import os
import subprocess
import sys

from tests.support.masters import DEADLINE, wait_gone


def run(script):
    head = "import os, signal\nfrom lowsuper.linux.fork import fork_worker\n"
    command = [sys.executable, "-c", head + script]
    return subprocess.check_output(command, text=True, timeout=DEADLINE).split()


def test_hook_worker_exits_when_it_cannot_write_its_result():
    script = """
from lowsuper.hooks import file_actions
from lowsuper.process.worker import fork
file_actions.perform_action = lambda action: os.close(3) or "result"
try:
    worker = fork(lambda: file_actions.run_in_worker(None))
    print(os.waitstatus_to_exitcode(os.waitpid(worker.pid, 0)[1]))
finally:
    print("master")
"""
    assert run(script) == ["1", "master"]


def test_worker_without_a_pidfd_is_killed():
    script = """
import resource
from lowsuper.linux.loading.pinning import pin_modules
pin_modules()
fd = os.pipe()[1]
resource.setrlimit(resource.RLIMIT_NOFILE, (4, 4))
try:
    fork_worker(signal.pause, fd)
except OSError:
    print(os.wait()[1])
"""
    assert run(script) == ["9"]


def test_stopped_worker_dies_with_its_parent_after_dropping_privileges():
    script = """
from lowsuper.probes.matcher import drop_to_nobody
fd = os.pipe()[1]
pid, _ = fork_worker(lambda: drop_to_nobody() or os.kill(os.getpid(), signal.SIGSTOP), fd)
print(pid, os.waitpid(pid, os.WUNTRACED)[1])
"""
    pid, status = map(int, run(script))
    assert os.WIFSTOPPED(status)
    wait_gone(pid)
