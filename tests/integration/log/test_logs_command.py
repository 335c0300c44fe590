"""What `lowsuper logs` says about the output that it does not show."""

from __future__ import annotations

import subprocess

import pytest

from tests.support.live.logs import daemon, logs
from tests.support.masters import Master, wait_text

HEAD = "[lowsuper]\nstate-dir = {T}/state\n"


def test_pipe_is_told_of_omitted_lines(masters, tmp_path):
    counts = {"ten": 10, "more": 11}
    text = (daemon(f"seq {n}; exec sleep 1000", f"log = ./{x}", x) for x, n in counts.items())
    masters.start(HEAD + "".join(text))
    for name, count in counts.items():
        wait_text(tmp_path / name, f"^{count}$")
        result = logs(masters, name)
        assert result.stdout.split() == [str(each) for each in range(count - 9, count + 1)]
        assert bool(result.stderr) == (count > 10)
    assert len(logs(masters).stderr.splitlines()) == 1
    assert not any(logs(masters, "more", x).stderr for x in ("--lines=10", "--json", "-q"))
    with open("/dev/full", "w") as full:
        assert len(logs(masters, "more", stderr=full).stdout.split()) == 10


def test_error_without_a_master_names_the_files(masters, tmp_path):
    text = daemon("true", "log = {T}/web.log\nreplicas = 2") + daemon("true", name="other")
    path = masters.write(HEAD + "logto = {T}/master.log\nenv = A=@(exec://touch {T}/ran)\n" + text)
    files = {"web": tmp_path / "web.log", "other": tmp_path / "master.log"}
    for file in files.values():
        file.touch()
    for name in files:
        result = logs(masters, "--instance", str(path), name)
        assert result.returncode
        assert [each for each, file in files.items() if str(file) in result.stderr] == [name]
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("line", ["env = A=@(-)", "env = A=@(/dev/stdin)", "ini = -"])
def test_error_without_a_master_leaves_the_input_unread(masters, line):
    path = masters.write(f"[uwsgi]\n{line}\n" + daemon("true"))
    command = ["sh", "-c", '"$@"; cat', "sh", *Master.program, "logs", "--instance", path]
    result = subprocess.run(command, input="kept", capture_output=True, text=True, check=True)
    assert result.stdout == "kept"
