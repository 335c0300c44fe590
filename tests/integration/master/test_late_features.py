"""A feature works when it is first used after the master has lost access to its modules."""

from __future__ import annotations

import json
import os
import subprocess
import sysconfig
from pathlib import Path

import pytest

import lowsuper
from tests.support.hosts.jails import RECORD, PatchedMaster, make_root
from tests.support.masters import PROGRAM, RUNTIME, needs_root
from tests.support.ports import free_port

pytestmark = needs_root

SLEEP = "command = sleep 1000\n"
FAILING = "health_every = 100ms\nhealth_fails = 1\nhealth_grace = 0\nhealth = "
FEATURES = {
    "health-exec": (f"{SLEEP}{FAILING}exec:test -e {{tmp}}/none", "health"),
    "health-tcp": (f"{SLEEP}{FAILING}tcp:127.0.0.1:{{port}}", "health"),
    "health-http": (f"{SLEEP}{FAILING}http://127.0.0.1:{{port}}/", "health"),
    "health-unix": (f"{SLEEP}{FAILING}unix:{{tmp}}/none", "health"),
    "watchdog": (f"{SLEEP}watchdog = 100ms", "watchdog"),
    "ready-log": ("command = echo 1; sleep 1000\nready = log:\\N{{DIGIT ONE}}", "ready"),
    "ready-file": ("command = touch {tmp}/up; sleep 1000\nready = file:{tmp}/up", "ready"),
    "ready-fd": ("command = echo >&9; sleep 1000\nready = fd:9", "ready"),
    "user": (f"{SLEEP}uid = 65534\ngid = 65534", "started"),
    "envfile": (f"{SLEEP}envfile = {{tmp}}/env\nenvfile_syntax = systemd", "started"),
    "variables": (
        "command = sleep 1000${{UNSET}}\nenv_default = A=b\nexpand_command = words",
        "started",
    ),
    "every": ("command = true\nevery = 1s\njitter = 100ms", "started"),
    "commands": (f"{SLEEP}pre_start = true\npost_stop = true", "started"),
    "limits": (f"{SLEEP}rlimit_nofile = 100\nnice = 1", "started"),
    "listen": (f"{SLEEP}listen = 127.0.0.1:{{port}}", "started"),
    "log": (f"{SLEEP}log = {{tmp}}/log\nlog_stderr = {{tmp}}/errors", "started"),
    "pidfile": (f"{SLEEP}pidfile = {{tmp}}/pid\ndaemonize = true", "started"),
    "sandbox": (f"{SLEEP}seccomp = default\nno_new_privs = true", "started"),
    "overlap": (f"{SLEEP}overlap = true\nquick_restart = true\ntouch = {{tmp}}/env", "started"),
    "device": (f"{SLEEP}requires = link:lo", "started"),
}
"""The keys of a daemon, and a word of the log line that shows that they work."""


def ask(masters, *words):
    return subprocess.run(
        [*PROGRAM, *words],
        check=False,
        capture_output=True,
        text=True,
        timeout=30,
        env={**os.environ, RUNTIME: str(masters.runtime)},
    )


def add_features(masters, master, options, tmp, visible_tmp):
    """Add a daemon for each feature with `apply`, and wait until all of them work."""
    tmp.chmod(0o777)
    (tmp / "env").write_text("A=b\n")
    text = options + "".join(
        f"[daemon:{name}]\n{keys.format(tmp=visible_tmp, port=free_port())}\n"
        for name, (keys, _) in FEATURES.items()
    )
    text += "[daemon:at]\ncommand = true\nat = 0 3 * * *\ntimezone = UTC-2\n"
    masters.write(text + "[daemon:typo]\ncomand = true\n").chmod(0o644)
    assert "command" in ask(masters, "apply").stderr
    masters.write(text).chmod(0o644)
    done = ask(masters, "apply", "--no-block")
    assert done.returncode == 0, done.stderr
    master.wait_all(*(f" {name}: .*{word}" for name, (_, word) in FEATURES.items()))
    (job,) = json.loads(ask(masters, "status", "--json", "at").stdout)["daemons"]
    assert job["next_run"] is not None
    assert ask(masters, "stop", "pidfile").returncode == 0
    assert not master.has_line("first: stop")
    assert master.stop() == 0
    master.expect_silence("ASKED FOR|internal error|No module named")


@pytest.mark.slow
@pytest.mark.parametrize("way", ["namespace", "chroot"])
def test_features_are_added_in_a_jail(masters, tmp_path, way):
    root = make_root(tmp_path / "root")
    (root / "dev").mkdir()
    options = f"{way} = {root}\n[daemon:first]\n{SLEEP}"
    master = masters.adopt(PatchedMaster(RECORD, str(masters.write(options)), cwd=tmp_path))
    master.wait_ready()
    add_features(masters, master, options, root / "tmp", "/tmp")


def test_features_are_added_after_a_change_of_user(open_masters):
    """Only root can read lowsuper, Python's library and the other installed packages."""
    masters = open_masters
    masters.allow_survivors()
    layers, tmp = masters.directory / "layers", masters.directory / "tmp"
    hidden = (
        Path(lowsuper.__file__).parent,
        Path(os.__file__).parent,
        sysconfig.get_path("platlib"),
    )
    tmp.mkdir()
    layers.mkdir()
    script = f"mount -t tmpfs none {layers}"
    for number, directory in enumerate(hidden):
        upper, work = layers / f"upper{number}", layers / f"work{number}"
        script += f" && mkdir -m 700 {upper} {work} && mount -t overlay none {directory}"
        script += f" -o lowerdir={directory},upperdir={upper},workdir={work}"
    options = f"uid = 65534\ngid = 65534\n[daemon:first]\n{SLEEP}"
    master = masters.start(
        options, prefix=("unshare", "-m", "sh", "-c", f'{script} && exec "$@"', "sh")
    )
    add_features(masters, master, options, tmp, tmp)
