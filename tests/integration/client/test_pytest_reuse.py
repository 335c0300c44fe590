"""`pytest --lowsuper-reuse`, from scripts that stand in for the shell of `lowsuper run`."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.guides import DOCS
from tests.support.masters import DEADLINE, ROOT, find_program, needs_root

pytestmark = pytest.mark.slow

SERVICES = """\
[lowsuper]
edition = 2
dotenv = .env
run-env = SERVER=%(run-address):%(free-port:db)/first
run-env = DATA=%(run-dir)
[daemon:schema]
type = oneshot
command = echo once >>schema
[daemon:db]
command = cat broken && exit 1; sleep 0.2; echo up; exec sleep 1000
ready = log:^up
requires = schema
[daemon:web]
replicas = 2
command = sleep 1000
requires = db
[daemon:worker]
command = sleep 1000
requires = db
start = manual
[daemon:job]
command = true
at = 0 0 29 2 *
"""
TESTS = """\
import os
from pathlib import Path
SERVER = os.environ["SERVER"]

def test_ready(services):
    assert SERVER == services.environ["SERVER"]
    assert SERVER.startswith(f"{services.address}:")
    assert services.directory == os.environ["DATA"]
    daemons = services.status()
    assert all(daemons[name].ready for name in ("db", "web-1", "web-2"))
    assert "(stopped)" not in Path(f"/proc/{daemons['db'].pid}/status").read_text()
    assert (daemons["worker"].state, daemons["job"].state) == ("stopped", "scheduled")
"""
FUNCTIONS = """
private() { python -m pytest -p lowsuper.pytest_plugin -p no:cacheprovider -W error -rs "$@"; }
reuse() { private --lowsuper-reuse "$@"; }
refused() { status=0; reuse "$@" || status=$?; test $status = 4; }
"""
RUN = ("lowsuper", "run", "-q", "services.ini", "--")
INHERITED = ("PATH", "LOWSUPER_RUNTIME_DIR", "PYTEST_DISABLE_PLUGIN_AUTOLOAD")
ASSIGNMENTS = " ".join(f'{name}="${name}"' for name in INHERITED)
OTHER_TERMINAL = ("sh", "-c", f'exec env -i {ASSIGNMENTS} "$@"', "sh")


@pytest.fixture
def shell(tmp_path):
    """Create a project; return a function that runs a script in it and returns the output."""
    files = {"services.ini": SERVICES, "test_a.py": TESTS, "pytest.ini": "", ".env": "MODE=a\n"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)

    def run(script, prefix=RUN):
        done = subprocess.run(
            [*prefix, "sh", "-ec", FUNCTIONS + script],
            cwd=tmp_path,
            env={
                "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
                "LOWSUPER_RUNTIME_DIR": str(tmp_path / "run"),
                "LOWSUPER_STATE_DIR": str(tmp_path / "state"),
                "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            },
            capture_output=True,
            text=True,
            timeout=6 * DEADLINE,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize(
    "damage",
    [
        "lowsuper start -q worker; lowsuper stop -q worker db job",
        "lowsuper signal -q KILL db",
        "lowsuper signal -q STOP db",
    ],
)
def test_session_begins_as_after_a_launch(shell, tmp_path, damage):
    assert "worker" not in shell(f"{damage}; reuse; lowsuper is-healthy -q db")
    assert (tmp_path / "schema").read_text() == "once\n"


@pytest.mark.parametrize(
    "keys",
    [
        "command = true\nrestart = never",
        "command = sleep 1000\nmin_uptime = 1h",
        "command = sleep 1000 & echo $! >%(run-dir)/pid\npidfile = %(run-dir)/pid",
    ],
    ids=["exit", "min_uptime", "smart"],
)
def test_session_accepts_what_a_launch_accepts(shell, tmp_path, keys):
    (tmp_path / "services.ini").write_text(f"{SERVICES}[daemon:other]\n{keys}\n")
    shell("reuse; lowsuper stop -q other; reuse")


def test_failed_start_is_an_error_with_the_output_until_it_is_repaired(shell):
    script = "lowsuper stop -q db; echo no space >broken; reuse && exit 1; rm broken; reuse"
    assert "no space" in shell(script)


@pytest.mark.parametrize(
    ("prefix", "before"),
    [
        ((), ""),
        (("lowsuper", "run", "-q", "other.ini", "--"), ""),
        (RUN, "lowsuper shutdown -q;"),
        ((*RUN, *OTHER_TERMINAL), ""),  # that run may have a developer's data
    ],
    ids=["no run", "other file", "ended", "other terminal"],
)
def test_nothing_is_imported_without_a_run_of_the_file(shell, tmp_path, prefix, before):
    (tmp_path / "other.ini").write_text(SERVICES)
    (tmp_path / "conftest.py").write_text("open('imported', 'w').close()")
    (tmp_path / "early.py").write_text("def pytest_load_initial_conftests(): import conftest")
    assert "services.ini -- $SHELL" in shell(f"{before} refused -p early", prefix)
    assert not (tmp_path / "imported").exists()


def test_help_needs_no_run(shell):
    shell("reuse --help", ())


def test_export_restores_only_run_env(shell, tmp_path):
    (tmp_path / "conftest.py").write_text("import os\nassert os.environ['MODE'] == 'mine'")
    shell("export SERVER=development MODE=mine; reuse -o lowsuper_export=true")


def test_export_notices_a_variable_that_the_settings_overwrite(shell, tmp_path):
    (tmp_path / "conftest.py").write_text("import os\nos.environ['SERVER'] = 'development'")
    assert "SERVER was overwritten" in shell("! reuse -o lowsuper_export=true")


@pytest.mark.parametrize("edit", ["s/first/second/ services.ini", "s/=a/=b/ .env"])
def test_edited_variable_is_refused_even_after_apply(shell, edit):
    output = shell(f"sed -i {edit}; refused; lowsuper apply; refused")
    assert output.count("leave this shell first") == 2


def test_edited_daemons_are_refused_until_apply(shell):
    shell("sed -i 's/1000/999/; s/once/again/' services.ini; refused; lowsuper apply; reuse")


WATCHED = """\
[lowsuper]
edition = 2
touch-settle = 2s
[daemon:api]
command = sh api.sh
ready = log:^up
watch = api.sh
"""
API = "echo old >code.$$; sleep 1000 & trap 'rm code.$$; exit' TERM; echo up; wait\n"
NEW_CODE = """\
import os
from pathlib import Path
# Saved only now, because pytest can take longer to start than the daemon to restart.
os.system("sed -i s/old/new/ api.sh; lowsuper status >/dev/null")
def test(services): assert {each.read_text() for each in Path().glob("code.*")} == {"new\\n"}
"""
SLOW_DEPENDENT = """\
[daemon:web]
command = trap 'sleep 1; exit' TERM; sleep 1000 & wait
requires = api
start = manual
"""


def watch(directory, keys):
    files = {"services.ini": f"{WATCHED}{keys}\n", "api.sh": API, "test_a.py": NEW_CODE}
    for name, text in files.items():
        (directory / name).write_text(text)


@pytest.mark.parametrize(
    "keys",
    ["", "overlap = true\nmin_uptime = 1s", f"start = manual\n{SLOW_DEPENDENT}"],
    ids=["plain", "overlap", "manual"],
)
def test_saved_file_is_tested_and_not_the_old_code(shell, tmp_path, keys):
    watch(tmp_path, keys)
    start = "lowsuper start -q api web;" * ("manual" in keys)
    assert "warning" not in shell(f"{start} reuse")


def test_touch_reload_is_awaited_while_the_master_reads_its_file(shell, tmp_path):
    watch(tmp_path, "env = A=@(exec://sleep 0.5)\n[lowsuper]\ntouch-reload = api.sh")
    assert "warning" not in shell("reuse")


def test_old_process_hides_no_failed_trial(shell, tmp_path):
    watch(tmp_path, "overlap = true\nmin_uptime = 5s")
    (tmp_path / "test_a.py").write_text("def test(services): pass")
    assert "1 error" in shell("echo 'echo up; sleep 1; exit 1' >api.sh; ! reuse")


@pytest.mark.parametrize(
    ("keys", "options"),
    [
        ("overlap = true\nmin_uptime = 1h", "-o lowsuper_timeout=1000"),
        ("[lowsuper]\ntouch-settle = 1h", "-o lowsuper_timeout=1"),
    ],
    ids=["trial", "settle"],
)
def test_long_restart_causes_only_a_warning(shell, tmp_path, keys, options):
    watch(tmp_path, keys)
    (tmp_path / "test_a.py").write_text("def test(services): pass")
    assert "1 passed, 1 warning" in shell(f"echo >>api.sh; reuse {options}")


@pytest.mark.timing
@pytest.mark.parametrize(
    ("keys", "code"),
    [("overlap = true\nmin_uptime = 0.1s", "exit 1"), ("", "exec sleep 1000")],
    ids=["fails", "hangs"],
)
def test_broken_manual_daemon_causes_only_a_warning(shell, tmp_path, keys, code):
    watch(tmp_path, f"start = manual\n{keys}")
    save = f"from pathlib import Path\nPath('api.sh').write_text('{code}')\n"
    (tmp_path / "test_a.py").write_text(f"{save}def test(services): pass")
    options = "-o lowsuper_timeout=3 -o lowsuper_on_crash=ignore"  # a retry can exit at any time
    assert "1 passed, 1 warning" in shell(f"lowsuper start -q api; reuse {options}")


def test_change_that_restarts_nothing_is_not_awaited(shell, tmp_path):
    watch(tmp_path, "start = manual\n[lowsuper]\ntouch-settle = 1h")
    (tmp_path / "test_a.py").write_text("def test(services): pass")
    assert "warning" not in shell("echo >>api.sh; reuse -o lowsuper_timeout=1")


def test_old_process_of_a_failed_trial_is_not_awaited(shell, tmp_path):
    """A later run works, but only another restart would stop the old process."""
    watch(tmp_path, "overlap = true\nmin_uptime = 1s\nhealth = exec:sleep 0.5")
    file = tmp_path / "services.ini"
    file.write_text(file.read_text().replace("log:^up", "exec:true"))  # proves no retry
    (tmp_path / "test_a.py").write_text("def test(services): pass")
    fail = "sed -i '1i test -e failed || { touch failed; exit 1; }' api.sh"
    recover = "until test $(ls code.* | wc -l) = 2; do sleep 0.1; done"
    output = shell(
        f"{fail}; {recover}; reuse -o lowsuper_timeout=1000; echo >>api.sh; echo SAVED; reuse"
    )
    before, after = output.split("SAVED")
    assert "1 passed, 1 warning" in before
    assert "warning" not in after


def test_warning_does_not_fail_a_run_without_daemons(shell, tmp_path):
    (tmp_path / "services.ini").write_text("[lowsuper]\nedition = 2\nrun-env = A=$(VERSION:-16)\n")
    (tmp_path / "test_a.py").write_text("def test(services): pass")
    assert "1 passed, 1 warning" in shell("export VERSION=17; reuse")


def test_other_value_of_a_used_variable_causes_a_warning(shell, tmp_path):
    lines = "[daemon:other]\ncommand = sleep 1000\nenv = A=$(VERSION:-16)$(DB)$(PATH)\n"
    (tmp_path / "services.ini").write_text(
        f"{SERVICES}{lines}[lowsuper]\nrun-env = DB=$(DB)_test\n"
    )
    output = shell("PATH=$PATH:/opt; export VERSION=17; reuse", ("env", "DB=shop", *RUN))
    assert "1 passed, 1 warning" in output
    assert re.findall(r"ignoring your (\w+)", output) == ["VERSION"]


def test_refusal_names_a_generated_value(shell, tmp_path):
    lines = "env = KEY=@(exec://cat /proc/sys/kernel/random/uuid)\n"
    (tmp_path / "services.ini").write_text(SERVICES + lines)
    assert "@(exec://" in shell("refused")


def test_second_terminal_uses_the_saved_variables_until_the_shell_exits(shell, tmp_path):
    guide = (DOCS / "integration-tests.rst").read_text()
    save, use = re.search(r"(?m)^    (\(umask 077.*)\n    (.*)", guide).groups()
    terminal = 'env -i PATH="$PATH" HOME="$PWD" SHELL=sh PYTEST_DISABLE_PLUGIN_AUTOLOAD=1'
    terminal += " PYTEST_PLUGINS=lowsuper.pytest_plugin sh second.sh"
    (tmp_path / "second.sh").write_text(use)
    assert "1 passed" in shell(f"HOME=$PWD; {save}\n{terminal}")
    assert "has ended" in shell(f"! {terminal}", ())


@needs_root
def test_run_in_a_jail(shell, tmp_path):
    (tmp_path / "services.ini").write_text(
        "[lowsuper]\nunshare = pid\nrun-env = A=first\n[daemon:a]\ncommand = sleep 1000\n"
    )
    (tmp_path / "test_a.py").write_text("def test(services): assert services.environ['A']")
    shell("lowsuper reload; reuse; sed -i s/first/second/ services.ini; lowsuper reload; refused")


def test_settings_that_need_several_masters_are_refused(shell):
    shell(
        "refused -o lowsuper_scope=module; refused --lowsuper-ssh-config=/dev/null; "
        "refused -p xdist -n 2; reuse -p xdist -n 2 -n 0"
    )


def test_fixture_is_private_without_the_option(shell, tmp_path):
    (tmp_path / "test_a.py").write_text(
        "import os\ndef test(services): assert services.directory != os.environ['DATA']"
    )
    shell("private")


def test_template_passes_repeatedly_and_skips_override_and_reboot(shell, tmp_path):
    find_program("redis-server")
    shutil.copytree(ROOT / "vagrant" / "project", tmp_path, dirs_exist_ok=True)
    output = shell("rm test_a.py; reuse; reuse")
    assert output.count("4 passed, 2 skipped") == 2
    assert "override()" in output
    assert "reboot()" in output


def test_machine_is_refused_before_a_run_is_looked_for(shell):
    output = shell("rm services.ini; refused --lowsuper-vagrant=default", prefix=())
    assert "local" in output
    assert "does not exist" not in output
