"""`dotenv` with real masters: who gets the variables, and where they must never appear."""

from __future__ import annotations

import shutil
import subprocess

import pytest

import lowsuper
from lowsuper.check.command import read_and_check
from lowsuper.master.file_versions import list_created
from tests.support.hosts.image_host import Host, in_both_layouts
from tests.support.live.deployments import run
from tests.support.masters import needs_root

HEAD = "[lowsuper]\nedition = 2\nkill-domain = shim\ndotenv = -.env\n"
SECRET = "hunter"
WEB = """[daemon:web]
command = sh -c 'test $KEY != hunter-bad && exec sleep 1000'
min_uptime = 300ms
uid = nobody
"""
SMART = """[daemon:smart]
command = sh -c 'sleep 1000 & echo $! >/run/out/pid'
pidfile = /run/out/pid
"""
START = "lowsuper run lowsuper.ini --daemonize2 log"
JAIL = "--unshare ipc"


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as host:
        host.output(f"chmod 755 .; echo KEY={SECRET}1 >.env")
        yield host


def read_key(host, name):
    """Return the value that the main process of a daemon has."""
    pid = host.output(f"lowsuper exec {name} -- printenv MAINPID").strip()
    return host.output(f"tr '\\0' '\\n' </proc/{pid}/environ | sed -n s/^KEY=//p").strip()


def test_daemon_its_commands_and_the_launching_program_get_the_variables(tmp_path):
    values = {"KEY": "a$b", "OWN": "file", "LONG": "é" * 9000}
    (tmp_path / ".env").write_text("".join(f"{k}='{v}'\n" for k, v in values.items()))
    (tmp_path / "own").write_text("OWN=own\n")
    record = """sh -c 'echo $KEY $OWN >>seen'"""
    daemon = f"command = sh -c 'echo $KEY $OWN >main; exec sleep 1000'\npre_start = {record}\n"
    daemon += 'envfile = own\nready = exec:grep -qsxF "$KEY own" main\nready_every = 10ms\n'
    (tmp_path / "a.ini").write_text(f"{HEAD}[daemon:web]\n{daemon}")
    with lowsuper.launch(tmp_path / "a.ini") as master:
        assert values.items() <= master.environ.items()
    assert (tmp_path / "seen").read_text() == "a$b own\n"


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("jail", ["", JAIL])
def test_command_of_run_gets_long_and_numerous_values(host, jail):
    values = {f"V{n}": str(n) for n in range(2000)} | {"LONG": "é" * 50_000}
    (host.directory / ".env").write_text("".join(f"{k}={v}\n" for k, v in values.items()))
    (host.directory / "lowsuper.ini").write_text(f"{HEAD}[daemon:web]\ncommand = sleep 1000\n")
    lines = host.output(f"lowsuper run -q lowsuper.ini {jail} -- env").splitlines()
    assert {f"{k}={v}" for k, v in values.items()} <= {*lines}


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("jail", ["", JAIL])
def test_edit_is_applied_and_reverted_without_showing_or_storing_a_value(host, jail):
    (host.directory / "lowsuper.ini").write_text(HEAD + WEB + SMART)
    shown = host.output(f"{START} {jail}; lowsuper wait --all")
    host.output(f"echo KEY={SECRET}2 >.env")
    shown += host.output("lowsuper diff; lowsuper diff --json; lowsuper apply")
    assert "KEY" in shown
    assert [read_key(host, each) for each in ("web", "smart")] == [f"{SECRET}2"] * 2
    host.output(f"echo KEY={SECRET}-bad >.env")
    shown += host.output("lowsuper apply --json", 1)
    host.output("true" if jail else "lowsuper reexec")
    host.output("lowsuper wait web")
    assert read_key(host, "web") == f"{SECRET}2"
    for command in ("check", "status", "why web", "why smart", "diff"):
        shown += host.run(f"lowsuper {command}; lowsuper {command} --json")[1]
    stored = host.run(f"grep -rhs -D skip -a {SECRET}2 log /run /var/lib/lowsuper")[1]
    assert f"{SECRET}1" not in shown + stored
    assert f"{SECRET}2" not in shown + stored
    host.output("lowsuper stop --all; lowsuper shutdown")


@needs_root
@pytest.mark.slow
def test_smart_daemon_that_outlived_an_edit_is_restarted_by_apply(host):
    (host.directory / "lowsuper.ini").write_text(HEAD + SMART)
    host.output(f"{START}; lowsuper wait --all; lowsuper shutdown; echo KEY={SECRET}2 >.env")
    host.output(f"{START}; lowsuper wait --all")
    assert read_key(host, "smart") == f"{SECRET}1"
    host.output("lowsuper apply")
    assert read_key(host, "smart") == f"{SECRET}2"
    host.output("lowsuper stop --all; lowsuper shutdown")


@needs_root
@pytest.mark.slow
def test_apply_notes_a_variable_that_the_master_overrides(host):
    (host.directory / "lowsuper.ini").write_text(f"{HEAD}[daemon:web]\ncommand = sleep 1000\n")
    host.output(f"KEY=shell {START}")
    assert "KEY" in host.output("lowsuper apply >/dev/null")
    assert host.output("lowsuper apply -q") == ""
    host.output("lowsuper shutdown")


@needs_root
@pytest.mark.slow
@in_both_layouts
def test_image_gets_only_the_variables_that_are_passed(host, layout):
    host.build_cached(Cmd=["sleep", "1000"])
    host.output("echo PORT=8000 >>.env")
    (host.directory / "lowsuper.ini").write_text(f"{HEAD}{layout}env = PORT=$(PORT)\n")
    host.output(f"{START}; lowsuper wait --all")
    assert host.output("lowsuper exec app -- sh -c 'echo $KEY$PORT'") == "8000\n"
    host.output(f"echo KEY={SECRET}2 >>.env")
    assert "KEY" not in host.output("lowsuper diff")
    host.output("lowsuper shutdown")


def test_check_warns_that_a_zone_in_the_file_does_not_move_a_schedule(tmp_path, monkeypatch):
    monkeypatch.delenv("TZ", raising=False)
    (tmp_path / ".env").write_text("TZ=Asia/Tokyo\n")
    (tmp_path / "a.ini").write_text(f"{HEAD}[daemon:job]\ncommand = true\nat = 0 4 * * *\n")
    _, (warning,) = read_and_check([f"{tmp_path}/a.ini"], runs_commands=False)
    assert warning.advice.endswith("timezone = $(TZ)")


@needs_root
@pytest.mark.slow
def test_file_that_is_created_later_counts_as_an_edit(host):
    remote = "dotenv = -/proc/.env"  # like a file server, the master does not examine it
    (host.directory / "lowsuper.ini").write_text(f"{HEAD}dotenv = -.env.local\n{remote}\n{WEB}")
    host.output(f"{START} && lowsuper wait -q web && echo '# later' >.env.local")
    assert ".env.local" not in host.output("lowsuper restart web 2>&1")
    host.output("rm .env.local && mkdir .env.local")  # like a virtual environment
    assert ".env.local" not in host.output("lowsuper restart web 2>&1 && rmdir .env.local")
    host.output("""echo 'KEY="open' >.env.local""")
    assert ".env.local" in host.output("lowsuper restart web 2>&1")
    assert host.output("lowsuper restart -q web 2>&1") == ""
    assert read_key(host, "web") == f"{SECRET}1"
    host.output("! lowsuper apply -q && ! lowsuper is-healthy")
    host.output(": >.env.local && lowsuper is-healthy")


@needs_root
def test_command_of_run_gets_a_value_that_the_locale_lacks(host):
    (host.directory / "lowsuper.ini").write_text(f"{HEAD}{WEB}")
    (host.directory / ".env").write_text("KEY=5€\n")
    locale = "LC_ALL=C PYTHONUTF8=0 PYTHONCOERCECLOCALE=0"
    assert host.output(f"{locale} lowsuper run -q lowsuper.ini -- printenv KEY") == "5€\n"


@needs_root
@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    "options", ["logto = /run/out/log", "unshare = ipc", "uid = nobody\nlogto2 = /run/out/log"]
)
def test_quiet_run_prints_no_warning(host, options):
    daemon = "[daemon:web]\ncommand = sleep 1000\n"
    (host.directory / "lowsuper.ini").write_text(f"{HEAD}{options}\n{daemon}")
    (host.directory / ".env").write_text("KEY= # fill in\n")
    assert host.output("chmod 777 /run/out; lowsuper run -q lowsuper.ini -- true 2>&1") == ""
    assert ".env:1: warning" in host.output("lowsuper run lowsuper.ini -- true 2>&1")


@pytest.mark.parametrize(("text", "is_edit"), [("", False), ("# A=1\n", False), ("A=1\n", True)])
def test_new_optional_file_is_an_edit_only_if_it_sets_something(tmp_path, text, is_edit):
    (tmp_path / ".env.local").write_text(text)
    assert bool(list_created([f"{tmp_path}/.env.local"])) == is_edit


def test_optional_file_on_a_server_is_not_examined(tmp_path):
    remote = "/proc/version"  # like a file server, it is no local file system
    assert list_created([remote, __file__, f"{tmp_path}/missing"]) == [__file__]


@needs_root
@pytest.mark.slow
def test_only_check_warns_about_what_may_be_intended(host):
    web = "[daemon:web]\ncommand = sleep 1000\n"
    (host.directory / "lowsuper.ini").write_text(HEAD + web)
    host.output("echo 'HASH=$$2y$$10' >>.env; echo KEY=other | tee .env.local .env.test")
    assert host.output("lowsuper check --strict").count("warning:") == 2
    assert "warning" not in host.output("lowsuper run lowsuper.ini -- true")


@needs_root
@pytest.mark.slow
def test_start_of_a_job_is_silent_about_any_edit_but_that_of_a_dotenv(host):
    """Otherwise cron would send mail at each run."""
    job = "[daemon:job]\ntype = oneshot\nstart = manual\ncommand = sh -c 'echo $KEY >seen'\n"
    (host.directory / "lowsuper.ini").write_text(HEAD + job)
    host.output(f"{START} && echo 'umask = 077' >>lowsuper.ini")
    assert host.output("lowsuper start job >/dev/null") == ""
    assert ".env has changed" in host.output("echo KEY=edited >.env; lowsuper start job >/dev/null")
    assert host.output("lowsuper start --quiet job") == ""
    assert host.output("cat seen") == f"{SECRET}1\n"


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "option", "prefix"),
    [
        pytest.param("chgrp daemon .env; chmod 640 .env", "", "", id="group"),
        pytest.param("chmod 600 .env", "exec-as-root = chown daemon .env", "", id="hook"),
        pytest.param("chown daemon .env *.ini; chmod 664 .env *.ini", "", "", id="own project"),
        pytest.param(
            "chown daemon .env",
            "",
            "setpriv --reuid daemon --regid daemon --init-groups",
            id="never root",
        ),
    ],
)
def test_master_with_uid_applies_a_file_that_it_can_read(open_masters, setup, option, prefix):
    masters = open_masters
    masters.directory.chmod(0o755)
    (masters.directory / ".env").write_text("KEY=1\n")
    web = "[daemon:web]\ncommand = sh -c 'echo key=$KEY; exec sleep 1000'\nmin_uptime = 100ms\n"
    path = masters.write(f"{HEAD}uid = daemon\ngid = daemon\n{option}\n{web}")
    subprocess.run(["sh", "-ec", f"chgrp daemon .env *.ini; {setup}"], cwd=path.parent, check=True)
    masters.runtime.mkdir(exist_ok=True)
    if prefix:
        shutil.chown(masters.runtime, "daemon")
    master = masters.launch(str(path), prefix=prefix.split()).wait_ready()
    (masters.directory / ".env").write_text("KEY=2\n")
    assert run(masters, "apply", "-q") == (0, "")
    master.wait_output("key=2")


@pytest.mark.slow
def test_alert_of_the_master_gets_only_the_variables_that_are_passed(masters):
    (masters.directory / ".env").write_text("URL=passed\nBROKEN=1\n")
    alert = "env = URL=$(URL)\non-failure = echo alert [$URL$BROKEN]\n"
    master = masters.begin(f"{HEAD}{alert}[daemon:web]\ncommand = false\nrestart = never\n")
    assert master.wait_output(r"alert \[(\w*)]")[1] == "passed"
