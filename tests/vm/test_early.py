"""Test daemons that lowsuper-init starts before the master."""

from __future__ import annotations

import re

import pytest
from appliances import CONFIG, INIT, describe
from machine import on_demand

FACTS = """#!/usr/bin/python3 -BIS
import os, pathlib, resource, signal, time

def read(name):
    return pathlib.Path("/proc/self", name).read_text()

def describe(fd):
    return os.readlink(f"/proc/self/fd/{fd}").partition(":")[0]

status = dict(line.split(":\\t", 1) for line in read("status").splitlines())
kept = "Umask PPid Uid Gid Groups SigIgn SigBlk CapEff CapBnd CapAmb NoNewPrivs Seccomp".split()
run = len([name for name in os.listdir("/tmp") if name.startswith("facts")])
found = {
    "status": [status[name] for name in kept],
    "environment": sorted(read("environ").split("\\0")),
    "limits": read("limits"),
    "cgroup": read("cgroup").strip().rpartition(".")[0],
    "directory": os.getcwd(),
    "files": [describe(fd) for fd in range(3)],
    "others": [fd for fd in os.listdir("/proc/self/fd") if int(fd) > 3],
    "leads": os.getsid(0) == os.getpgrp() == os.getpid(),
    "priority": (os.getpriority(os.PRIO_PROCESS, 0), os.sched_getscheduler(0)),
    "oom": read("oom_score_adj"),
    "host": os.uname().nodename,
    "signal": signal.getsignal(signal.SIGPIPE) is signal.SIG_IGN,
}
print("run", run, flush=True)
pathlib.Path("/tmp/being-written").write_text(repr(found))
os.rename("/tmp/being-written", f"/tmp/facts{run}")
time.sleep(100000)
"""
DAEMONS = """
[lowsuper]
edition = 1

[machine]
hostname = early

[daemon:facts]
command = /facts.py
start = early
user = nobody
env = COLOR=red
nice = 3

[daemon:failing]
command = sh -c '[ -e /run/failed ] || { >/run/failed; echo last words; exit 3; }; exec sleep 9999'
start = early

[daemon:absent]
command = /absent
start = early
max_restarts = 1/1m

[daemon:moody]
command = sleep 100000
start = early
env = BUILT=@(exec://busybox date +%%s)

[daemon:later]
command = sleep 100000
"""
LOG = "[lowsuper]\nlogto = /run/log\n"
SCRIPT = """import subprocess
from pathlib import Path
import inside, lowsuper
inside.open_port()

def ask(*words):
    done = subprocess.run(("lowsuper", *words), check=False, capture_output=True, text=True)
    return done.stdout + done.stderr

def status():
    with lowsuper.connect() as master:
        return master.status()["failing"]

inside.wait_until(lambda: status().state == "running", "its second start")
why = {name: ask("why", name) for name in ("facts", "failing", "absent")}
logs = ask("logs", "facts")
pids = [status().pid]
for verb in ("reexec", "apply"):
    ask(verb)
    pids.append(status().pid)
ask("restart", "facts")
inside.wait_until(lambda: Path("/tmp/facts1").exists(), "another run")
runs = [Path(f"/tmp/facts{run}").read_text() for run in range(2)]
log = Path("/run/log")
log = log.read_text() if log.exists() else ""
inside.report(why=why, pids=pids, runs=runs, logs=logs, log=log)
subprocess.run(("lowsuper", "poweroff", "--no-block"), check=True)
"""
SHORT_SCRIPT = """import subprocess
from pathlib import Path
import inside
inside.open_port()
count = int(Path("/count").read_text())
paths = [Path(f"/tmp/facts{run}") for run in range(count)]
inside.wait_until(lambda: all(path.exists() for path in paths), f"{count} runs")
inside.report(runs=[path.read_text() for path in paths])
subprocess.run(("lowsuper", "poweroff", "--no-block"), check=True)
"""
POLITE = """#!/bin/sh
trap 'echo it was asked to end; exit' TERM
>/run/polite
sleep 100000 &
wait
"""
FAILS_ONCE = """#!/bin/sh
[ -e /run/once ] || {
  while [ ! -e /tmp/facts0 ]; do sleep 0.3; done
  >/run/once
  exit 9
}
exec busybox env -i HOME=/ TERM=linux LOWSUPER_INIT_FD=3 /usr/bin/lowsuper "$@"
"""
BEHIND_GRUB = f"""#!/bin/sh
exec busybox env -i HOME=/ TERM=linux BOOT_IMAGE=/vmlinuz {INIT}
"""  # as some kernels have it, and others not any more
FILES = {"/facts.py": FACTS}


def boot_early(boot, text, script=SCRIPT, *, early=None, files=FILES, **keywords):
    """Boot a machine whose plan was made with its image; `early` has files that changed since."""
    return boot(script, **describe(text, files=files, early=early or {}, **keywords))


@pytest.mark.slow
def test_early_daemon_matches_a_normally_started_daemon(boot):
    files = FILES | {"/behind-grub": BEHIND_GRUB}
    guest = boot_early(boot, LOG + DAEMONS, files=files, init="/behind-grub")
    found = guest.wait("runs")
    first, second = found["runs"]
    assert first == second
    assert "'COLOR=red'" in first
    assert found["logs"] == "run 0\n"
    assert len(set(found["pids"])) == 1
    assert "running" in found["why"]["facts"]
    assert "restarts     0" in found["why"]["facts"]
    assert "exited with 3" in found["why"]["failing"]
    assert "last words" in found["log"]
    assert "/absent" in found["why"]["absent"]
    assert "No such file" in found["why"]["absent"]
    started = re.findall(r"(\w+): started", found["log"])
    assert started.count("failing") == 2
    assert "moody: early-boot plan is outdated" in found["log"]
    guest.wait_off()


@on_demand
def test_early_daemons_are_killed_if_the_master_fails_to_start(boot):
    files = FILES | {"/usr/sbin/lowsuper": FAILS_ONCE, "/count": "2"}
    guest = boot_early(boot, DAEMONS, SHORT_SCRIPT, files=files)
    assert len(guest.wait("runs")["runs"]) == 2
    assert "the master exited with 9; its plain daemons are killed too" in guest.text
    guest.wait_off()


@on_demand
def test_plan_of_another_configuration_is_left_alone(boot):
    changed = DAEMONS.replace("nice = 3", "nice = 4")
    text = describe(changed)["files"][CONFIG]
    files = FILES | {"/count": "1"}
    guest = boot_early(boot, DAEMONS, SHORT_SCRIPT, early={CONFIG: text}, files=files)
    (found,) = guest.wait("runs")["runs"]
    assert "'priority': (4, 0)" in found
    assert "init.plan ignored: /etc/lowsuper/init.ini has changed" in guest.text
    guest.wait_off()


@on_demand
def test_early_daemon_is_stopped_gracefully_when_boot_is_aborted(boot):
    text = """
[machine]
fsck = sh -c 'until [ -e /run/polite ]; do sleep 0.3; done; exit 2'

[daemon:polite]
command = /polite
start = early
"""
    guest = boot_early(boot, text, files={"/polite": POLITE})
    guest.wait_off()
    assert "fsck repaired a mounted file system; rebooting" in guest.text
    assert "it was asked to end" in guest.text
