"""The pytest plugin, by running pytest on small projects."""

from __future__ import annotations

import importlib
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.support.masters import DEADLINE, ROOT, is_alive, needs_root

SERVICES = """
[daemon:web]
command = sh -c "echo serving {0}; exec sleep 1000"
ready = log:serving
"""
SEEN = """
import os
from pathlib import Path

def note(services):
    web = services.status()["web"]
    with open(Path(__file__).parent / "seen", "a") as file:
        file.write(f"{web.pid} {services.address} {services.logs('web')[0]}\\n")
"""
CRASHES = {
    "services.ini": "".join(
        f"[daemon:{name}]\ncommand = sleep 1000\nrestart = never\n" for name in "abcd"
    ),
    "test_a.py": """
import os, pytest

def crash(services, name):
    pid = services.status()[name].pid
    os.kill(pid, 9)
    services.wait(name, "stopped")

@pytest.fixture
def crashing_fixture(services):
    crash(services, "d")

def test_fixture(crashing_fixture):
    pass

def test_requested(services):
    services.restart("a")
    services.stop("a")
    services.start("a")
    services.signal("a", "KILL")
    services.wait("a", "stopped")

def test_crash(services):
    services.signal("b", "WINCH")
    crash(services, "b")

@pytest.mark.lowsuper_on_crash("ignore")
def test_expected(services):
    crash(services, "c")

def test_shutdown(services):
    services.shutdown()
""",
}


@pytest.fixture
def project(tmp_path):
    """Return a function that runs pytest on some files and returns its status and output."""

    def run(files, *options, code=0):
        for name, text in {"seen.py": SEEN, "pytest.ini": "[pytest]\n", **files}.items():
            path = tmp_path / name
            path.parent.mkdir(exist_ok=True)
            path.write_text(text)
        drop = ("PYTEST_", "COV_", "CI", "BUILD_NUMBER")  # pytest is more verbose in CI
        env = {name: value for name, value in os.environ.items() if not name.startswith(drop)}
        env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(tmp_path)}
        plugins = ("-p", "lowsuper.pytest_plugin", "-p", "no:cacheprovider")
        plugins += ("-p", "xdist") if "-n" in options else ()
        done = subprocess.run(
            [sys.executable, "-m", "pytest", *plugins, *options],
            cwd=tmp_path,
            env=env,
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


def read_seen(directory):
    """Return the daemon's pid, address and output as seen by each test; all have exited."""
    seen = [line.split(" ", 2) for line in (directory / "seen").read_text().splitlines()]
    assert not any(is_alive(int(pid)) for pid, *_ in seen)
    return seen


def test_session_daemons_are_shared_and_omitted_from_a_report_if_silent(project, tmp_path):
    test = "from seen import note\ndef test_one(services):\n    note(services)\n"
    failing = test + "def test_two(services):\n    note(services)\n    assert 0\n"
    files = {"services.ini": SERVICES.format("all"), "test_a.py": test, "test_b.py": failing}
    output = project(files, code=1)
    assert "1 failed, 2 passed" in output
    assert "Daemon web" not in output
    assert "serving all" not in output
    assert len({pid for pid, *_ in read_seen(tmp_path)}) == 1


@pytest.mark.slow
def test_daemons_are_up_for_each_module_with_the_nearest_file(project, tmp_path):
    test = "from seen import note\ndef test_one(services):\n    note(services)\n"
    files = {
        "pytest.ini": "[pytest]\nlowsuper_scope = module\nlowsuper_file = mine.ini\n",
        "mine.ini": SERVICES.format("above"),
        "test_a.py": test,
        "below/mine.ini": SERVICES.format("below"),
        "below/test_b.py": test,
        "other/test_c.py": test,
    }
    project(files)
    seen = read_seen(tmp_path)
    assert len({pid for pid, *_ in seen}) == 3
    assert sorted(said for *_, said in seen) == ["serving above"] * 2 + ["serving below"]


@pytest.mark.slow
def test_each_xdist_worker_has_separate_daemons(project, tmp_path):
    test = "from seen import note\ndef test_one(services):\n    note(services)\n"
    files = {f"test_{name}.py": test for name in "ab"}
    project({"services.ini": SERVICES.format("all"), **files}, "-n", "2", "--dist", "each")
    seen = read_seen(tmp_path)
    assert len(seen) == 4
    assert len({pid for pid, *_ in seen}) == len({address for _, address, _ in seen}) == 2


@pytest.mark.slow
def test_start_failure_is_reported_as_error(project):
    text = "[daemon:web]\ncommand = sh -c 'echo no disk; exit 3'\nready = file:/no/such\n"
    test = "def test_one(services):\n    pass\n"
    output = project({"services.ini": text, "test_a.py": test}, code=1)
    assert "web is not ready: " in output
    assert output.count("    no disk\n") == 1
    assert "launch.py" not in output  # internal frames are hidden from the traceback


@pytest.mark.slow
def test_crash_while_a_custom_fixture_is_set_up_is_reported(project):
    test = """
import os, lowsuper, pytest

def crash(master):
    db = master.status()["db"]
    os.kill(db.pid, 9)
    master.wait("db", past={"db": db.run})

@pytest.fixture
def database():
    with lowsuper.launch({"db": {"command": "sleep 1000"}}) as master:
        crash(master)
        yield master

def test_fixture(database):
    pass

def test_own_master():
    with lowsuper.launch({"db": {"command": "sleep 1000"}}) as master:
        crash(master)
"""
    output = project({"test_a.py": test}, "--lowsuper-on-crash=fail", code=1)
    assert "FAILED test_a.py::test_fixture" in output
    assert "1 failed, 1 passed" in output


@pytest.mark.slow
def test_custom_fixture_traceback_hides_library_frames(project):
    test = """
import lowsuper, pytest
@pytest.fixture
def web():
    with lowsuper.launch({"web": {"command": "false", "ready": "file:/no/such"}}) as master:
        yield master
def test_one(web):
    pass
"""
    output = project({"test_a.py": test}, code=1)
    assert "web is not ready: " in output
    assert "with lowsuper.launch(" in output
    assert "launch.py" not in output


@pytest.mark.slow
@pytest.mark.parametrize("scope", ["day", "package"])
def test_unknown_scope_is_rejected(project, scope):
    output = project({"pytest.ini": f"[pytest]\nlowsuper_scope = {scope}\n"}, code=4)
    assert f"lowsuper_scope = {scope}:" in output


@pytest.mark.slow
@pytest.mark.parametrize("value", ["30", "30.5", '"30"'])
def test_timeout_in_native_toml_is_a_number_or_a_string(project, value):
    files = {
        "pyproject.toml": f"[tool.pytest]\nlowsuper_timeout = {value}\n",
        "services.ini": SERVICES,
        "test_a.py": "def test_a(services): pass\n",
    }
    project(files, "-c", "pyproject.toml")


@pytest.mark.slow
def test_timeout_must_be_a_number(project):
    files = {"services.ini": SERVICES, "test_a.py": "def test_a(services): pass\n"}
    output = project(files, "-o", "lowsuper_timeout=nan", code=1)
    assert "lowsuper_timeout = nan: must be a number" in output


def read_failures(directory):
    """Return the names of the tests with a failure or an error in the JUnit report."""
    cases = ElementTree.parse(directory / "junit.xml").iter("testcase")
    return {case.get("name") for case in cases for each in case if each.tag in ("failure", "error")}


@pytest.mark.slow
def test_only_unrequested_exits_cause_a_warning(project):
    output = project(CRASHES, "-n", "1")
    assert "5 passed" in output
    warned = [line for line in output.splitlines() if "DaemonCrashWarning" in line]
    assert [line.rpartition("::")[2] for line in warned] == ["test_fixture:", "test_crash:"]


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--lowsuper-on-crash=fail", "-Werror::UserWarning:test_a"])
def test_crash_can_fail_the_test(project, tmp_path, option):
    project(CRASHES, option, "--junitxml=junit.xml", code=1)
    assert read_failures(tmp_path) == {"test_fixture", "test_crash"}
    assert "why b" in (tmp_path / "junit.xml").read_text()


@pytest.mark.slow
def test_filter_hides_only_its_notice_and_no_notice_fails_a_test(project):
    files = {
        "services.ini": f"[uwsgi]\nalpha = 1\nharakiri = 1\n{SERVICES}",
        "pytest.ini": "[pytest]\nfilterwarnings =\n    error\n    ignore:.*alpha\n",
        "test_a.py": "def test_a(services): assert len(services.warnings) == 2",
    }
    output = project(files)
    assert "1 passed, 1 warning" in output
    assert "harakiri" in output
    assert "alpha" not in output


@pytest.mark.slow
def test_crash_is_not_hidden_by_skip_stop_or_custom_fixture(project, tmp_path):
    (tmp_path / "fault.sh").write_text(
        "ulimit -c 0; trap 'kill -SEGV $$' TERM; sleep 1000 & echo up; while :; do wait; done"
    )
    faulty = "command = exec sh fault.sh\nready = log:up\nrestart = never\n"
    services = f"[daemon:e]\n{faulty}[daemon:f]\n{faulty}stopsignal = ABRT\n"
    test = """
import lowsuper, pytest
from test_a import crash

def test_skip(services):
    crash(services, "a")
    pytest.skip()

@pytest.mark.xfail
def test_xfail(services):
    crash(services, "b")
    assert 0

def test_stop(services):
    services.restart("e")

def test_requested(services):
    services.signal("e", "SEGV")
    services.wait("e", "stopped")
    services.stop("f")

@pytest.fixture
def custom():
    with lowsuper.launch("services.ini") as master:
        yield master

@pytest.fixture
def dependent(custom):
    crash(custom, "a")

def test_custom(dependent):
    pass
"""
    files = {**CRASHES, "services.ini": CRASHES["services.ini"] + services, "test_b.py": test}
    project(files, "test_b.py", "--lowsuper-on-crash=fail", "--junitxml=junit.xml", code=1)
    assert read_failures(tmp_path) == {"test_skip", "test_stop", "test_custom"}


@pytest.mark.slow
@pytest.mark.parametrize(("fixture", "passes"), [("services", 1), ("services", 0), ("custom", 1)])
def test_crash_during_the_final_stop_is_reported(project, tmp_path, fixture, passes):
    (tmp_path / "fault.sh").write_text(
        "ulimit -c 0; trap 'kill -SEGV $$' TERM; sleep 1000 & echo up; while :; do wait; done"
    )
    test = f"""
import lowsuper, pytest

@pytest.fixture
def custom():
    with lowsuper.launch("services.ini") as master:
        yield master

def test_last({fixture}):
    assert {passes}
"""
    services = "[daemon:a]\ncommand = exec sh fault.sh\nready = log:up\n"
    files = {"services.ini": services, "test_a.py": test}
    assert "SIGSEGV" in project(files, "--lowsuper-on-crash=fail", code=1)


@pytest.mark.slow
def test_tests_after_the_masters_exit_do_not_pass_silently(project, tmp_path):
    test = """
def test_shutdown(services): services.shutdown()
def test_unrelated(): pass
def test_later(services): pass
"""
    files = {"services.ini": SERVICES, "test_a.py": test}
    project(files, "--lowsuper-on-crash=fail", "--junitxml=junit.xml", code=1)
    assert read_failures(tmp_path) == {"test_later"}


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("-n", "1")])
def test_junit_report_has_output_and_history(project, tmp_path, options):
    test = "def test_a(services): services.restart('web'); assert 0"
    files = {"services.ini": SERVICES.format("all"), "test_a.py": test}
    project(files, "--junitxml=junit.xml", *options, code=1)
    failure = ElementTree.parse(tmp_path / "junit.xml").find(".//failure").text
    assert failure.count("serving all") == 1
    assert "why web" in failure


@pytest.mark.slow
def test_crash_before_monitoring_starts_fails_even_an_xpass(project):
    test = """
import contextlib, lowsuper, pytest
from test_a import crash

@contextlib.contextmanager
def launch_and_crash(file, timeout, launch=lowsuper.launch):
    with launch(file, timeout=timeout) as master:
        crash(master, "a")
        yield master

lowsuper.launch = launch_and_crash

@pytest.mark.xfail
def test_one(services):
    pass
"""
    files = {**CRASHES, "test_b.py": test}
    assert "SIGKILL" in project(files, "test_b.py", "--lowsuper-on-crash=fail", code=1)


@pytest.mark.slow
def test_unknown_crash_action_is_rejected(project):
    project({}, "-o", "lowsuper_on_crash=abort", code=4)
    test = "import pytest\n@pytest.mark.lowsuper_on_crash\ndef test_a(): pass\n"
    assert "1 error" in project({"test_a.py": test}, code=1)


@pytest.mark.slow
def test_arbitrary_bytes_reach_xdist_and_junit_reports(project, tmp_path):
    (tmp_path / "bytes").write_bytes(bytes(range(256)) + "€".encode() * 9000 + b"\nend\0\xe9\n")
    test = """
import lowsuper
def test_fails(services):
    services.restart("a")
    assert 0
def test_launch():
    with lowsuper.launch({"web": {"command": "sh -c 'cat bytes; exit 1'", "type": "oneshot"}}):
        pass
def test_passes(services):
    pass
"""
    files = {"services.ini": "[daemon:a]\ncommand = cat bytes\ntype = oneshot\n", "test_a.py": test}
    output = project(files, "-n", "1", "--junitxml=junit.xml", code=1)
    assert "2 failed, 1 passed" in output
    assert "\nend\\x00\\xe9\n" in output
    assert read_failures(tmp_path) == {"test_fails", "test_launch"}
    assert "    end\\x00\\xe9" in (tmp_path / "junit.xml").read_text()


@pytest.mark.slow
def test_plugin_is_registered_and_loads_nothing(tmp_path):
    project = tomllib.loads(Path(ROOT, "pyproject.toml").read_text())["project"]
    name = project["entry-points"]["pytest11"]["lowsuper"]
    assert hasattr(importlib.import_module(name), "services")
    (tmp_path / "test_other.py").write_text(
        "import sys\n"
        "def test_other():\n"
        "    loaded = {each for each in sys.modules if each.startswith('lowsuper')}\n"
        f"    assert loaded == {{'lowsuper', '{name}'}}\n"
    )
    command = [sys.executable, "-m", "pytest", "-p", name]
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, check=False)
    assert done.returncode == 0, done.stdout


def test_editable_installation_adds_no_import_hook():
    code = "import sys; print(*(each.__module__ for each in sys.meta_path))"
    assert "lowsuper" not in subprocess.check_output([sys.executable, "-c", code], text=True)


@pytest.mark.slow
def test_automatic_loading_causes_no_warning(tmp_path):
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    test = "def test_a(pytestconfig):\n    assert pytestconfig.getini('lowsuper_file')\n"
    (tmp_path / "test_a.py").write_text(test)
    command = [sys.executable, "-m", "pytest"]
    subprocess.run(command, cwd=tmp_path, env={}, timeout=3 * DEADLINE, check=True)


SURVIVOR = r"""
trap : QUIT
trap 'sleep 0.3; exit 0' USR2
echo up
until rm "$1/exit" 2>/dev/null; do sleep 0.05; done
exit 3
"""
AFTERMATH = {
    "survivor.sh": SURVIVOR,
    "services.ini": """
[daemon:app]
command = exec env --default-signal sh survivor.sh %(run-dir)
ready = log:up
restart = never
[daemon:family]
command = sh -c 'setsid sleep 1000 & echo child $!; wait'
ready = log:child
[daemon:plain]
command = sleep 1000
restart = never
[daemon:checked]
command = sleep 1000
health = exec:test ! -e %(run-dir)/sick
health_every = 100ms
health_fails = 1
restart = never
[daemon:unready]
command = sleep 1000
ready = file:%(run-dir)/never
start = manual
[daemon:seed]
type = oneshot
command = true
start = manual
[daemon:lazy]
command = sleep 1000
listen = %(run-address):7000
start = on-demand
[daemon:job]
command = true
at = 0 0 29 2 *
""",
}
AFTERMATH_HEADER = """
import os, signal, pytest
from pathlib import Path
from lowsuper.linux import proc

def provoke(services, name, file):
    Path(services.directory, file).touch()
    services.wait(name, "stopped", timeout=60)

def find_family(services):
    pid = services.status()["family"].pid
    return pid, int(Path(f"/proc/{pid}/task/{pid}/children").read_text())

def count_stopped(services):
    return sum(proc.stat(pid).state == "T" for pid in find_family(services))
"""


@pytest.mark.slow
def test_signals_of_an_earlier_test_excuse_no_crash(project, tmp_path):
    tests = """
def test_signals(services):
    services.signal("app", "QUIT")
    services.signal("checked", "STOP")
    services.signal("checked", "CONT")

def test_exit(services): provoke(services, "app", "exit")
def test_health(services): provoke(services, "checked", "sick")

def test_requested(services):
    services.start("app")
    services.signal("app", "QUIT")
    provoke(services, "app", "exit")
"""
    files = {**AFTERMATH, "test_a.py": AFTERMATH_HEADER + tests}
    project(files, "--lowsuper-on-crash=fail", "--junitxml=junit.xml", code=1)
    assert read_failures(tmp_path) == {"test_exit", "test_health"}


ISOLATED = {
    "wider fixture": """
@pytest.fixture(scope="class", params=["pause", "signal"])
def hung(services, request):
    if request.param == "pause":
        with services.paused("family"):
            yield
    else:
        services.signal("family", "STOP")
        while not count_stopped(services): pass
        yield
        services.signal("family", "CONT")

class TestHung:
    def test_first(self, services, hung): assert count_stopped(services)
    def test_second(self, services, hung): assert count_stopped(services)

@pytest.fixture(scope="class")
def killed(services):
    services.signal("plain", "KILL")
    services.wait("plain", "stopped", timeout=60)

class TestKilled:
    def test_first(self, services, killed): assert not services.status()["plain"].pid
    def test_second(self, services, killed): assert not services.status()["plain"].pid
""",
    "stopped child": """
def test_stop(services): os.kill(find_family(services)[1], signal.SIGSTOP)
def test_next(services): assert not count_stopped(services)
""",
    "kill": """
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM] * 10)
def test_kill(services, number):
    assert services.status()["plain"].ready
    os.kill(services.status()["plain"].pid, number)
""",
    "slow exit": """
def test_signal(services): services.signal("app", "USR2")
def test_next(services): assert services.wait("app", past={"app": 1}, timeout=10)
""",
    "exit between tests": """
@pytest.fixture(scope="class")
def late_exit(services):
    yield
    provoke(services, "app", "exit")

class TestEarlier:
    def test_nothing(self, late_exit): pass

def test_next(services): assert services.status()["app"].ready
""",
    "started by a test": """
def test_start(services): services.start("unready", wait=False)
def test_next(services): assert services.status()["unready"].state == "stopped"

@pytest.fixture(scope="session")
def starter(services): services.start("unready", wait=False)

def test_dynamic(services, request): request.getfixturevalue("starter")
def test_kept(services):
    assert services.status()["unready"].pid
    Path(services.directory, "never").touch()
""",
    "job": """
def test_stop(services): services.stop("*")
def test_next(services):
    job = services.status()["job"]
    assert (job.state, job.run) == ("scheduled", 0)

@pytest.fixture(scope="session")
def suspended(services): services.stop("job")

def test_start(services, suspended): services.start("job")
def test_last(services): assert services.status()["job"].state == "stopped"
""",
    "ended in a test": """
def test_start(services): services.start("seed")
def test_next(services): assert services.status()["seed"].state == "stopped"
""",
    "stopped job": """
def test_quiet(services): pass
def test_stop(services): services.stop("job")
def test_next(services): assert services.status()["job"].state == "scheduled"
""",
    "closed client": """
def test_close(services):
    with services: pass
def test_next(services): assert services.status()["app"].ready
""",
    "on demand": """
def test_stop(services): services.stop("lazy")
def test_next(services): assert services.status()["lazy"].state == "listening"
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("case", ISOLATED)
def test_isolation_restores_the_state_before_the_test(project, case):
    files = {**AFTERMATH, "test_a.py": AFTERMATH_HEADER + ISOLATED[case]}
    project(files, "-olowsuper_isolate=true", "--lowsuper-on-crash=ignore")


@pytest.mark.slow
@pytest.mark.parametrize("edition", ["", "[lowsuper]\nedition = 2\n"])
def test_summary_names_the_crash_that_failed_the_start(project, edition):
    text = "[daemon:b]\ncommand = true\nrequires = a\n[daemon:a]\nready = file:never\n"
    text += "command = sh -c 'echo reason | tr a-z A-Z; exit 9'\n"
    files = {"services.ini": edition + text, "test_a.py": "def test_a(services): pass"}
    output = project(files, code=1)
    assert "exited with 9" in output.rpartition("\nERROR ")[2].partition("\n")[0]
    assert "REASON" in output


LOCKING = """
[lowsuper]
run-env = DIRECTORY=%(run-dir)
[daemon:lock]
type = oneshot
command = mkdir %(run-dir)/lock
[daemon:web]
command = sleep 1000
ready = exec:true
"""
FAILED_REBOOTS = """
import os, lowsuper, pytest

seen = []

def test_repaired(services):
    seen.append(services.directory)
    with pytest.raises(lowsuper.LaunchError, match="mkdir"), services.override("web", env="A=b"):
        services.reboot(crash=True)
    os.rmdir(f"{services.directory}/lock")

def test_same_directory(services):
    assert services.directory == seen[0]
    assert services.exec("web", "echo $A").stdout == "\\n"
    with pytest.raises(lowsuper.LaunchError):
        services.reboot()

def test_new_directory(services):
    assert services.environ["DIRECTORY"] == services.directory
    assert not os.path.exists(seen[0])
    with services.override("web", env="A=c"):
        assert services.exec("web", "echo $A").stdout == "c\\n"
"""


@pytest.mark.slow
@pytest.mark.parametrize("isolate", ["true", "false"])
def test_next_test_has_daemons_after_a_failed_reboot(project, isolate):
    files = {"services.ini": LOCKING, "test_a.py": FAILED_REBOOTS}
    output = project(files, "-Werror", f"-olowsuper_isolate={isolate}")
    assert "3 passed, 2 warnings" in output


@pytest.mark.slow
@pytest.mark.parametrize("isolate", ["false", "true"])
def test_passing_test_makes_the_master_fork_nothing(project, isolate):
    test = """
import pytest
from pathlib import Path
faults = []  # of the children that the master has reaped

@pytest.mark.parametrize("number", range(40))
def test_print(services, number):
    services.send_input("cat", f"{number}\\n")
    faults.append(Path(f"/proc/{services.pid}/stat").read_text().rpartition(")")[2].split()[8])

def test_count(): assert len(set(faults)) < 8
"""
    services = SERVICES + "[daemon:cat]\ncommand = cat\nstdin = pipe\n"
    project({"services.ini": services, "test_a.py": test}, f"-olowsuper_isolate={isolate}")


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize(
    ("kill", "plugin"),
    [
        ("os.kill", ""),
        ("os.killpg", ""),
        ("chaos.send", "from os import kill as send"),
        ("chaos.send", "import os\ndef send(*args, kill=os.kill): kill(*args)"),
        ("chaos.send", "import gc, os\ndef send(*args, kill=os.kill): kill(*args)\ngc.freeze()"),
        ("chaos.send", "import os\nsend = os.kill\nos.kill = lambda *args: send(*args)"),
    ],
    ids=["kill", "killpg", "imported", "default", "frozen", "wrapped"],
)
def test_isolation_awaits_a_daemon_that_sleeps_after_os_kill(project, kill, plugin):
    test = f"""
import chaos, os, pytest

@pytest.mark.parametrize("run", range(1, 4))
def test(services, run):
    app = services.status()["app"]
    assert (app.ready, app.run) == (True, run)
    {kill}(app.pid, 15)
"""
    script = "trap 'sleep 0.1; exit' TERM; sleep 1000 & echo up; wait"
    services = "[daemon:app]\ncommand = exec sh app\nready = log:up\n"
    files = {"services.ini": services, "app": script, "test_a.py": test}
    files["chaos.py"] = plugin
    project(files, "-p", "chaos", "-olowsuper_isolate=true")


FORBID_HOOK = "import sys\ndel sys.addaudithook"  # a hook would slow down each call of id()


def test_isolation_leaves_the_code_under_test_alone(project):
    test = """
import copy, inspect, os, pickle
from unittest import mock

class Helper:
    kill = os.kill

def test(services):
    assert (os.kill.__name__, os.killpg.__name__) == ("kill", "killpg")
    Helper().kill(os.getpid(), 0)
    assert inspect.isroutine(os.kill)
    assert pickle.loads(pickle.dumps(os.kill)) is copy.deepcopy(os.kill) is os.kill
    with mock.patch("os.kill", autospec=True) as kill:
        os.kill(0, 0)
    kill.assert_called_once_with(0, 0)
    with mock.patch("subprocess.os", autospec=True) as module:
        module.kill(0, 0)
    module.kill.assert_called_once_with(0, 0)
"""
    early = f"import coverage  # keeps a copy of os\n{FORBID_HOOK}"
    files = {"services.ini": SERVICES, "early.py": early, "test_a.py": test}
    project(files, "-p", "early", "-olowsuper_isolate=true")


@pytest.mark.slow
def test_isolation_adds_no_hook_before_a_test_needs_daemons(project):
    early = f"import os\ndef send(kill=os.kill): pass\n{FORBID_HOOK}"
    files = {"services.ini": SERVICES, "early.py": early, "test_a.py": "def test(): pass"}
    project(files, "-p", "early", "-olowsuper_isolate=true")


@pytest.mark.slow
def test_fixture_can_have_another_name_beside_that_of_another_plugin(project):
    files = {
        "other.py": "import pytest\n@pytest.fixture\ndef services(): return 'other'",
        "conftest.py": "from lowsuper.pytest_plugin import services as daemons\n"
        "pytest_plugins = ['other']",
        "test_a.py": "def test(services, daemons): assert services == 'other' and daemons.status()",
        "services.ini": SERVICES,
    }
    project(files)


@pytest.mark.slow
def test_file_can_name_a_section(project):
    files = {
        "services.ini": f"[lowsuper]\nrun-env = STAGE=dev\n[test]\nrun-env = STAGE=test{SERVICES}",
        "test_a.py": "def test(services): assert services.environ['STAGE'] == 'test'",
    }
    project(files, "-olowsuper_file=services.ini:test")


@pytest.mark.slow
@pytest.mark.parametrize("file", ["missing.ini", "broken.ini:test"])
def test_only_a_missing_file_suggests_another_plugin(project, file):
    files = {"broken.ini": "[test]\nedition = 99\n", "test_a.py": "def test(services): pass"}
    output = project(files, f"-olowsuper_file={file}", code=1)
    assert ("-p no:lowsuper" in output) == (file == "missing.ini")


@pytest.mark.slow
def test_crash_in_a_fixture_is_blamed_on_its_test(project):
    test = """
import os, select, pytest
from lowsuper.linux.native import pidfd_open

def kill(services, name):
    pid = services.status()[name].pid
    pidfd = pidfd_open(pid)
    os.kill(pid, 9)
    select.select([pidfd], [], [])

@pytest.fixture
def saboteur(services, role):
    if role == "setup": kill(services, "app-1")
    yield
    if role == "teardown": kill(services, "app-2")

@pytest.mark.parametrize("role", ["innocent", "setup", "innocent", "teardown", "innocent"])
def test(saboteur): pass
"""
    services = "[daemon:app]\ncommand = sleep 1000\nreplicas = 2\n"
    files = {"services.ini": services, "test_a.py": test}
    output = project(files, "--lowsuper-on-crash=fail", code=1)
    assert "1 failed, 4 passed, 1 error in" in output
    assert "innocent" not in output


LARGE = {
    "services.ini": f"[daemon:app]\ncommand = {sys.executable} -S app.py\nready = log:^1\n",
    "app.py": "import time\ndata = b'x' * 10**8\nprint(1, flush=True)\ntime.sleep(1000)",
}


@pytest.mark.slow
@pytest.mark.parametrize("jail", ["", pytest.param("unshare = pid", marks=needs_root)])
def test_slow_death_is_blamed_on_the_test_that_caused_it(project, jail):
    test = """
import os, pytest
from lowsuper.process.signals import list_descendants
from lowsuper.session.front import read_name

@pytest.mark.parametrize("role", ["guilty", "innocent"])
@pytest.mark.parametrize("number", [9, 15] * 3)
def test(services, number, role):
    if role == "guilty":
        os.kill(next(x for x in list_descendants(services.pid) if read_name(x) == "large"), number)
    else:
        services.restart("app")
"""
    files = {
        "services.ini": f"{LARGE['services.ini']}[lowsuper]\n{jail}\n",
        "app.py": f"open('/proc/self/comm', 'w').write('large')\n{LARGE['app.py']}",
        "test_a.py": test,
    }
    output = project(files, "--lowsuper-on-crash=fail", code=1)
    assert "6 failed, 6 passed in" in output
    assert "innocent" not in output


@pytest.mark.slow
def test_isolation_notices_the_killed_child_of_a_script(project):
    test = """
import os, pytest
from lowsuper.process.signals import list_descendants

@pytest.mark.parametrize("run", range(1, 5))
def test(services, run):
    app = services.status()["app"]
    assert (app.ready, app.run) == (True, run)
    os.kill(list_descendants(app.pid)[-1], 9)
"""
    services = LARGE["services.ini"].replace("app.py", "app.py; exit 1\nrestart = never")
    project({**LARGE, "services.ini": services, "test_a.py": test}, "-olowsuper_isolate=true")


@pytest.mark.slow
@pytest.mark.parametrize(
    "log", ["", "log = ring", "log = %(run-dir)/log\nlog_maxsize = 4K\nlog_backups = 5"]
)
def test_report_has_exactly_the_lines_of_its_test(project, log):
    test = """
import pytest

@pytest.mark.parametrize("number", range(7))
def test(services, number):
    if number == 4:
        services.restart("cat")
    services.send_input("cat", f"{'x' * 150}\\n" * 10 + f"word-{number}\\n")
    while services.logs("cat", 1) != [f"word-{number}"]: pass
    assert number not in (3, 6)
"""
    services = f"[daemon:cat]\ncommand = cat\nstdin = pipe\n{log}\n"
    output = project({"services.ini": services, "test_a.py": test}, code=1)
    assert [x for x in output.splitlines() if x.startswith("word-")] == ["word-3", "word-6"]


def test_timeout_may_be_infinite(project):
    files = {
        "services.ini": "[daemon:a]\ncommand = sleep 1000\n",
        "test_a.py": "def test(services): services.stop('a')",
    }
    project(files, "-o", "lowsuper_timeout=inf", "-o", "lowsuper_isolate=true")


def test_run_directory_is_kept_only_if_a_teardown_fails(project, tmp_path):
    test = """
import pathlib, pytest

@pytest.fixture(params=["good", "bad"])
def checked(services, request):
    pathlib.Path(request.param).write_text(services.directory)
    yield
    assert request.param == "good"

def test_a(checked): pass
"""
    options = "-olowsuper_keep_failed=true", "-olowsuper_scope=function"
    output = project({"services.ini": SERVICES, "test_a.py": test}, *options, code=1)
    kept = (tmp_path / "bad").read_text()
    shutil.rmtree(kept)
    assert kept in output
    assert not os.path.exists((tmp_path / "good").read_text())
