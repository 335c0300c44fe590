"""Each `lowsuper run` has a separate name, address, directory and ports."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import lowsuper
from lowsuper.config.read.files import load_config
from lowsuper.session.channel import RunnerChannel
from tests.support.masters import DEADLINE, PROGRAM, RUNTIME

PORTS = """
[lowsuper]
run-env = PORTS=%(port:web) %(port:admin) %(port:fixed)
run-env = OWN=%(run-address) %(run-dir)

[daemon:other]
command = sh -c "echo $WEB; exec sleep 1000"
env = WEB=%(port:web)
ready = log:[0-9]+

[daemon:web]
command = python3 -c "import socket; s = socket.socket(fileno=3); s.accept(); s.accept()"
listen = 127.0.0.1:0
listen = %(run-address):0 admin
ready = tcp:127.0.0.1:%(port:web)

[daemon:fixed]
command = sleep 1000
listen = %(run-address):7000
"""


@pytest.fixture
def begin(tmp_path):
    """Return a function that starts `run FILE -- COMMAND` with pipes."""
    path = tmp_path / "services.ini"

    def act(text, *command):
        path.write_text(text)
        return subprocess.Popen(
            [*PROGRAM, "run", str(path), "--", *command],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            env={RUNTIME: f"{tmp_path}/.run", **os.environ},
        )

    return act


def test_command_and_daemons_receive_free_ports(begin):
    with begin(PORTS, "sh", "-c", 'echo "$PORTS $OWN"; ls -d ${OWN#* }') as run:
        output, log = run.communicate(timeout=3 * DEADLINE)
    assert run.returncode == 0, log
    web, admin, fixed, address, directory, listed = output.split()
    assert len({web, admin, "0"}) == 3
    assert fixed == "7000"
    assert re.fullmatch(r"127\.[1-9]\d*\.\d+\.\d+", address)
    assert directory == listed
    assert not Path(directory).exists()
    assert web in log.splitlines()  # the other daemon's output


@pytest.mark.slow
def test_concurrent_runs_are_isolated(begin):
    text = PORTS.replace("[lowsuper]", "[lowsuper]\ninstance = mine")
    ask = "import lowsuper; print(lowsuper.connect().status()['web'].pid)"
    command = ("sh", "-c", f'echo $PORTS $OWN $({sys.executable} -c "{ask}"); read line')
    with begin(text, *command) as one, begin(text, *command) as two:
        seen = [run.stdout.readline().split() for run in (one, two)]
        ends = [run.communicate("\n", timeout=3 * DEADLINE) for run in (one, two)]
    assert [one.returncode, two.returncode] == [0, 0], ends
    assert seen[0][2] == seen[1][2] == "7000"
    for mine, others in zip(*seen, strict=True):
        assert mine != others or mine == "7000"


@pytest.mark.parametrize("option", ["", "instance = services"])
def test_run_leaves_the_name_and_the_file_to_the_developers_master(
    begin, tmp_path, monkeypatch, option
):
    monkeypatch.setenv(RUNTIME, f"{tmp_path}/.run")
    path = str(tmp_path / "services.ini")
    text = f"[lowsuper]\nedition = 2\n{option}\n[daemon:db]\ncommand = sleep 1000\n"

    def find_pids():
        pids = set()
        for target in (None, "services", path):
            with lowsuper.connect(target) as master:
                pids.add(master.pid)
        return pids

    with begin(text, "sh", "-c", "echo; read line") as run:
        assert run.stdout.readline()
        assert len(find_pids()) == 1  # while it is alone
        with subprocess.Popen([*PROGRAM, path], stderr=subprocess.PIPE, text=True) as own:
            try:
                assert any("db" in line for line in own.stderr)
                assert find_pids() == {own.pid}
            finally:
                own.terminate()
                own.communicate(timeout=DEADLINE)
        run.communicate("\n", timeout=3 * DEADLINE)
    assert run.returncode == 0


def test_name_leads_the_command_to_its_own_run(begin, tmp_path, monkeypatch):
    monkeypatch.setenv(RUNTIME, f"{tmp_path}/.run")
    text = "[lowsuper]\nedition = 2\n[daemon:db]\ncommand = sleep 1000\n"
    script = "import lowsuper; print(flush=True); input(); print(lowsuper.connect('services').pid)"
    with begin(text, sys.executable, "-c", script) as run:
        assert run.stdout.readline()
        arguments = [*PROGRAM, str(tmp_path / "services.ini")]
        with subprocess.Popen(arguments, stderr=subprocess.PIPE, text=True) as own:
            try:
                assert any("db" in line for line in own.stderr)
                output, _ = run.communicate("\n", timeout=3 * DEADLINE)
            finally:
                own.terminate()
                own.communicate(timeout=DEADLINE)
    assert int(output) != own.pid


def test_client_does_not_guess_between_two_runs(begin, tmp_path, monkeypatch):
    monkeypatch.setenv(RUNTIME, f"{tmp_path}/.run")
    arguments = ("[lowsuper]\nedition = 2\n", "sh", "-c", "echo; read line")
    with begin(*arguments) as one:
        assert one.stdout.readline()
        with begin(*arguments) as two:
            assert two.stdout.readline()
            for target in (None, "services"):
                with pytest.raises(lowsuper.NoMasterError) as caught:
                    lowsuper.connect(target)
                assert caught.value.code == "several-masters"


def test_port_stays_the_same_across_a_reload():
    with lowsuper.launch(PORTS) as master:
        (before,) = master.logs("other")
        assert master.environ["PORTS"].split()[0] == before
        path = Path(master.hello()["files"][0])
        path.write_text("\n".join(reversed(PORTS.split("\n\n"))))  # other lines before it
        assert not any(master.diff().values())


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("run-env = no-value", "run-env: expected NAME=value"),
        ("run-env = A=" + "x" * 7000, "longer than 6000 bytes"),
    ],
)
def test_invalid_run_env_is_rejected(begin, line, text):
    with begin(f"[lowsuper]\n{line}\n", "true") as run:
        _, log = run.communicate(timeout=DEADLINE)
    assert run.returncode == 78
    assert text in log


def test_non_local_address_is_refused(begin):
    with begin("[daemon:web]\ncommand = true\nlisten = 192.0.2.1:0\n", "true") as run:
        _, log = run.communicate(timeout=DEADLINE)
    assert run.returncode == 78
    assert "listen=192.0.2.1:0: Cannot assign requested address" in log


def test_unwritable_tmpdir_is_passed_over(begin, monkeypatch):
    monkeypatch.setenv("TMPDIR", "/proc/self")
    with begin("[uwsgi]\nrun-env = OWN=%(run-dir)\n", "printenv", "OWN") as run:
        output, log = run.communicate(timeout=DEADLINE)
    assert output.startswith("/tmp/lowsuper-"), log


def test_run_continues_without_temporary_directory(begin, monkeypatch):
    monkeypatch.setenv("TMPDIR", "/proc")  # seems writable to root
    with begin("[uwsgi]\nattach-daemon = sleep 1000\n", "echo", "hi") as run:
        output, log = run.communicate(timeout=DEADLINE)
    assert (run.returncode, output) == (0, "hi\n"), log
    with pytest.raises(lowsuper.LaunchError, match="set TMPDIR to"):
        lowsuper.launch("[uwsgi]\n", _state={"parent": "/proc"}).__enter__()


def test_smart_daemon_records_are_removed_after_run(begin):
    text = "[uwsgi]\nsmart-attach-daemon2 = %(run-dir)/x.pid sleep 1000\nrun-env = OWN=%(run-dir)\n"
    with begin(text, "sh", "-c", "ls $OWN/.state; echo $OWN") as run:
        output, log = run.communicate(timeout=DEADLINE)
    assert run.returncode == 0, log
    *records, directory = output.split()
    assert {name.partition("-")[0] for name in records} == {"x.pid"}
    assert not Path(directory).exists()


@pytest.mark.slow
def test_deep_directory_is_removed_and_the_status_survives(begin):
    script = "echo $OWN; cd ${OWN#* } && mkdir -p $0 && exit 7"
    with begin(PORTS, "sh", "-c", script, "d/" * 1500) as run:
        directory = run.stdout.readline().split()[1]
        try:
            run.communicate(timeout=DEADLINE)
            assert run.returncode == 7
            assert not Path(directory).exists()
        finally:
            subprocess.run(["rm", "-rf", directory], check=True)


def test_run_without_directory_keeps_the_usual_state_directory(tmp_path):
    path = tmp_path / "test.ini"
    path.write_text("[uwsgi]\nsmart-attach-daemon = /run/x.pid sleep 1000\n")
    spec = load_config([str(path)], {})
    assert RunnerChannel(-1, None, None).adapt(spec).state_dir == spec.state_dir
