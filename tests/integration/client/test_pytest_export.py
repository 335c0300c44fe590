"""`lowsuper_export`, by running pytest on projects that read their settings at import."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.masters import DEADLINE

pytestmark = pytest.mark.slow

PYTEST_INI = "[pytest]\nlowsuper_export = true\n"
SERVICES = """\
[lowsuper]
edition = 2
set-placeholder = db=%(run-dir)/$(DB:-app)_test
run-env = DB=%(db)
run-env = SERVER=%(run-address):%(port:server)
[daemon:create]
type = oneshot
command = touch %(db) began
[daemon:server]
listen = %(run-address):0
command = sleep 1000
"""
TEST = """\
import os, socket
DB, SERVER = os.environ["DB"], os.environ["SERVER"]

def test_values(services):
    assert DB == f"{services.directory}/app_test"
    assert os.path.exists(DB)
    socket.create_connection(SERVER.split(":")).close()

test_again = test_values
"""


@pytest.fixture
def project(tmp_path):
    """Return a function that runs pytest, after replacing some files, and returns its output."""

    def run(files, *options, code=0, plugin=("-p", "lowsuper.pytest_plugin")):
        usual = {"pytest.ini": PYTEST_INI, "services.ini": SERVICES, "test_a.py": TEST}
        for name, text in (usual | files).items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(text)
        env = {name: os.environ[name] for name in ("PATH", "PYTHONPATH") if name in os.environ}
        done = subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", *options, *plugin],
            cwd=tmp_path,
            env=env | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "SERVER": "development"},
            capture_output=True,
            text=True,
            timeout=3 * DEADLINE,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


@pytest.mark.parametrize(
    "options",
    [(), ("-o", "lowsuper_scope=function"), ("-p", "xdist", "-n", "2")],
    ids=["session", "function", "xdist"],
)
def test_application_and_daemons_get_the_same_values(project, options):
    assert "2 passed" in project({}, *options)


def test_export_precedes_a_plugin_that_was_registered_later(project):
    early = "import os\ndef pytest_load_initial_conftests(): assert os.environ['DB']"
    project({"early.py": early}, plugin=("-p", "lowsuper.pytest_plugin", "-p", "early"))


def test_documented_settings_use_each_workers_own_values(project):
    settings = """\
import logging, os
os.environ["DERIVED"] = os.environ["SERVER"] + "/1"
logging.getLogger("app").addHandler(logging.FileHandler(os.environ["DB"] + ".log", delay=True))
"""
    test = """\
import logging, os
def test(services):
    assert os.environ["DERIVED"] == services.environ["SERVER"] + "/1"
    logging.getLogger("app").error("line")
    assert os.path.getsize(services.environ["DB"] + ".log")
    assert os.stat(services.directory).st_mode & 0o7777 == 0o1777
"""
    project({"conftest.py": settings, "test_a.py": test}, "-p", "xdist", "-n", "1")


def test_worker_moves_a_derived_variable_that_it_inherits(project):
    settings = 'import os\nos.environ.setdefault("DERIVED", os.environ["SERVER"] + "/1")\n'
    settings += 'os.environ.setdefault("SITE", "domain.test")\n'
    test = """\
import os
def test(services):
    assert os.environ["DERIVED"] == services.environ["SERVER"] + "/1"
    assert os.environ["SITE"] == "domain.test"
"""
    schema = "[lowsuper]\nrun-env = SCHEMA=$(PYTEST_XDIST_WORKER:-main)\n"
    files = {"conftest.py": settings, "test_a.py": test, "services.ini": SERVICES + schema}
    project(files, "-p", "xdist", "-n", "1")


def test_collection_starts_nothing(project, tmp_path):
    project({}, "--collect-only")
    assert not (tmp_path / "began").exists()


def test_nothing_is_read_or_exported_by_default(project):
    test = "import os\ndef test_a(): assert os.environ['SERVER'] == 'development'"
    project({"pytest.ini": "", "services.ini": SERVICES + "nonsense = 1", "test_a.py": test})


def test_missing_file_names_the_setting_but_allows_help(project):
    assert "set lowsuper_file" in project({}, "-o", "lowsuper_file=absent.ini", code=4)
    project({}, "-o", "lowsuper_file=absent.ini", "--help")


@pytest.mark.parametrize(
    ("files", "words"),
    [
        ({"conftest.py": "import os\nos.environ['SERVER'] = 'mine'"}, "SERVER was overwritten"),
        (
            {
                "services.ini": SERVICES + "[lowsuper]\nrun-env = MODE=$(LATE:-a)",
                "conftest.py": "import os\nos.environ['LATE'] = 'ab'",
            },
            "another MODE",
        ),
        ({"sub/services.ini": SERVICES, "sub/test_b.py": TEST}, "covers only"),
    ],
    ids=["overwritten", "late variable", "other file"],
)
def test_fixture_fails_if_the_application_has_other_values(project, files, words):
    assert words in project(files, "-o", "lowsuper_scope=module", code=1)


def test_plugin_that_conftest_loads_is_refused(project):
    files = {"conftest.py": "pytest_plugins = ['lowsuper.pytest_plugin']"}
    assert "-p lowsuper.pytest_plugin" in project(files, code=4, plugin=())


def test_kept_directory_is_not_shared_between_launches(project):
    options = ("--lowsuper-keep-failed", "-o", "lowsuper_scope=function")
    assert "lowsuper_scope = session" in project({}, *options, code=4)


def test_failed_launch_leaves_no_directory(project, tmp_path):
    failing = SERVICES.replace("touch %(db) began", "echo %(run-dir) >directory; false")
    project({"services.ini": failing}, code=1)
    assert not Path((tmp_path / "directory").read_text().strip()).exists()


def test_reserved_address_causes_no_warning_at_exit(project):
    conftest = "import atexit, warnings\natexit.register(warnings.simplefilter, 'always')\n"
    assert "ResourceWarning" not in project({"conftest.py": conftest})
