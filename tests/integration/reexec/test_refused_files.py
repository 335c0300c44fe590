"""A file with a new error fails only its daemon at a start, and none at a re-exec."""

import shutil
import subprocess

import pytest

from tests.support.live.deployments import connect, pids
from tests.support.masters import needs_root

HEAD = "[lowsuper]\nedition = 2\n"
SSH = "[daemon:ssh]\ncommand = sleep 1000\n"
BAD_CRON = "cron = 30 4 * * * backup\n"


def list_reasons(masters):
    with connect(masters) as client:
        return [(each.subject, each.reason) for each in client.problems()]


def test_start_fails_only_the_refused_daemon_and_says_why(masters):
    masters.begin(f"{HEAD}{BAD_CRON}{SSH}").wait_event("StartupCompleted")
    assert list_reasons(masters) == [("invalid-cron", "failed")]
    assert "test.ini:3" in masters.run("why", "invalid-cron").stdout
    assert "lowsuper apply" in masters.run("is-healthy").stdout  # start would fail again
    assert masters.run("wait", "ssh").returncode == 0
    masters.write(f"{HEAD}{SSH}")
    assert masters.run("apply").returncode == 0
    assert list_reasons(masters) == []


@pytest.mark.parametrize("error", [BAD_CRON, "umask = x\n"], ids=["one daemon", "whole file"])
@pytest.mark.parametrize("applies", [False, True], ids=["edit", "apply"])
def test_reexec_reports_what_the_next_start_would_refuse(masters, error, applies):
    masters.start(f"{HEAD}{SSH}")
    with connect(masters) as client:
        before = pids(client)
    masters.write(f"{HEAD}{error}{SSH}")
    result = masters.run("reexec", "-q")
    assert result.returncode == 0
    assert "test.ini:3: error" in result.stderr
    assert list_reasons(masters) == [("(master)", "invalid-config")]
    masters.write(f"{HEAD}\n{error}{SSH}max_restarts = 9\n")
    assert "test.ini:4" in masters.run("is-healthy").stdout
    masters.write(f"{HEAD}{SSH}")
    assert not applies or masters.run("apply").returncode == 0
    assert list_reasons(masters) == []
    with connect(masters) as client:
        assert pids(client) == before


def test_reexec_is_silent_about_a_valid_edit_and_does_not_apply_it(masters):
    masters.start(f"{HEAD}{SSH}")
    masters.write(f"{HEAD}{SSH}[daemon:new]\ncommand = sleep 1001\n")
    result = masters.run("reexec", "-q")
    assert (result.returncode, result.stderr) == (0, "")
    with connect(masters) as client:
        assert list(pids(client)) == ["ssh"]
        assert client.problems() == []


@pytest.mark.parametrize("name", ["-", "/dev/stdin"])
def test_reexec_does_not_read_a_stream_again(masters, name):
    text = f"{HEAD}{SSH}".encode()
    master = masters.launch("--ini", name, stdin=subprocess.PIPE)
    with master._process.stdin as pipe:
        pipe.write(text)
    master.wait_ready()
    result = masters.run("reexec", "-q")
    assert (result.returncode, result.stderr) == (0, "")
    assert masters.run("is-healthy").returncode == 0


@needs_root
def test_reexec_reports_an_inserted_file_until_its_owner_is_corrected(open_masters):
    file = open_masters.directory / "seconds"
    file.write_text("1000")
    writer = "[daemon:writer]\nuid = 54321:54321\ncommand = sleep 1000\n"
    open_masters.start(f"{HEAD}{writer}[daemon:b]\nuid = 54322:54322\ncommand = sleep @({file})\n")
    shutil.chown(file, 54321)
    assert str(file) in open_masters.run("reexec", "-q").stderr
    assert list_reasons(open_masters) == [("(master)", "invalid-config")]
    shutil.chown(file, 0)
    assert list_reasons(open_masters) == []


def test_reexec_reports_a_removed_include(masters):
    included = masters.write("").parent / "included.ini"
    included.write_text(SSH)
    masters.start(f"{HEAD}include = {included}\n")
    included.unlink()
    assert "test.ini:3: error" in masters.run("reexec", "-q").stderr
    included.write_text(SSH)
    assert list_reasons(masters) == []


def test_reexec_is_silent_about_a_removed_file_of_the_command_line(masters):
    path = masters.write(f"{HEAD}{SSH}")
    masters.launch(str(path)).wait_ready()
    path.unlink()
    result = masters.run("reexec", "-q")
    assert (result.returncode, result.stderr) == (0, "")
    assert list_reasons(masters) == []


def test_reexec_reports_a_removed_envdir_of_the_command_line(masters):
    path = masters.write(f"{HEAD}{SSH}")
    directory = path.parent / "variables"
    directory.mkdir()
    masters.launch(str(path), "--envdir", str(directory)).wait_ready()
    directory.rmdir()
    masters.run("reexec", "-q")
    assert list_reasons(masters) == [("(master)", "invalid-config")]


@needs_root
def test_file_that_only_root_can_read_is_no_problem(open_masters):
    path = open_masters.write(f"{HEAD}uid = nobody\n{SSH}")
    path.chmod(0o600)
    open_masters.launch(str(path)).wait_ready()
    result = open_masters.run("reexec", "-q")
    assert result.returncode == 0
    assert "lowsuper check" in result.stderr
    assert list_reasons(open_masters) == []


@needs_root
def test_condition_on_a_file_that_only_root_can_see_is_no_problem(open_masters):
    private = open_masters.write("").parent / "private"
    private.mkdir(0o700)
    (private / "key").touch()
    condition = f"if-exists = {private}/key\nset-ph = home=/\nendif =\n"
    path = open_masters.write(f"{HEAD}uid = nobody\n{condition}{SSH}chdir = %(home)\n")
    open_masters.launch(str(path)).wait_ready()
    result = open_masters.run("reexec", "-q")
    assert (result.returncode, result.stderr) == (0, "")
    assert list_reasons(open_masters) == []


@needs_root
@pytest.mark.parametrize(
    ("key", "is_directory"), [("ini", False), ("ini", True), ("envfile", True)]
)
def test_corrected_owner_ends_the_problem(open_masters, key, is_directory):
    source = open_masters.write("").parent / "inputs" / "source"
    source.parent.mkdir()
    source.write_text("[lowsuper]\n" if key == "ini" else "A=1\n")
    line = f"{key} = {source}\n"
    text = f"{HEAD}{line}{SSH}" if key == "ini" else f"{HEAD}{SSH}{line}"
    path = open_masters.write(f"{text}[daemon:web]\ncommand = sleep 1001\nuid = nobody\n")
    open_masters.launch(str(path)).wait_ready()
    weak = source.parent if is_directory else source
    shutil.chown(weak, "nobody")
    open_masters.run("reexec", "-q")
    assert list_reasons(open_masters) == [("(master)", "invalid-config")]
    shutil.chown(weak, "root")
    assert list_reasons(open_masters) == []


def test_variable_in_a_new_env_file_ends_the_problem(masters):
    env_file = masters.write("").parent / "optional.env"
    head = f"{HEAD}dotenv = -{env_file}\n"
    masters.start(f"{head}{SSH}")
    masters.write(f"{head}{SSH}env = A=$(LATE)\n")
    masters.run("reexec", "-q")
    assert list_reasons(masters) == [("(master)", "invalid-config")]
    env_file.write_text("LATE=1\n")
    assert list_reasons(masters) == []


def test_refused_smart_daemon_keeps_running_and_is_adopted_by_apply(masters):
    pidfile = masters.write("").parent / "db.pid"
    smart = f"[daemon:db]\ncommand = echo $$ >{pidfile}; exec sleep 1002\npidfile = {pidfile}\n"
    masters.start(f"{HEAD}{smart}")
    assert masters.run("wait", "db").returncode == 0
    with connect(masters) as client:
        before = pids(client)
    assert masters.run("shutdown").returncode == 0
    masters.begin(f"{HEAD}{smart}ready = exec:false\nready = exec:true\n").wait_event(
        "StartupCompleted"
    )
    assert "left running" in masters.run("is-healthy").stdout
    masters.write(f"{HEAD}{smart}")
    assert masters.run("apply").returncode == 0
    with connect(masters) as client:
        assert pids(client) == before
    assert masters.run("stop", "db").returncode == 0
    assert masters.run("shutdown").returncode == 0


def test_problem_ends_when_a_new_file_supplies_what_was_missing(masters):
    (masters.directory / "conf.d").mkdir()
    masters.start(f"{HEAD}for-glob = {{T}}/conf.d/*.ini\nini = %(_)\nendfor =\n{SSH}")
    added = masters.directory / "conf.d/mail.ini"
    added.write_text("[daemon:mail]\ncommand = sleep 1001\nrequires = spool\n")
    assert masters.run("reexec", "-q").returncode == 0
    assert list_reasons(masters) == [("(master)", "invalid-config")]
    added.with_name("spool.ini").write_text("[daemon:spool]\ncommand = sleep 1002\n")
    assert list_reasons(masters) == []


def test_refused_apply_is_no_problem_once_its_new_file_is_removed(masters):
    (masters.directory / "conf.d").mkdir()
    masters.start(f"{HEAD}for-glob = {{T}}/conf.d/*.ini\nini = %(_)\nendfor =\n{SSH}")
    added = masters.directory / "conf.d/mail.ini"
    added.write_text("[daemon:mail]\ncommand = sleep 1001\nrestart = maybe\n")
    assert masters.run("apply").returncode != 0
    assert list_reasons(masters) == [("(master)", "not-deployed")]
    added.unlink()
    assert list_reasons(masters) == []
