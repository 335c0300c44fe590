"""Test the example web application that uses Redis and PostgreSQL."""

from __future__ import annotations

import importlib.util
import os
import re
import shutil
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

import lowsuper
from tests.support.masters import DEADLINE, NOBODY, ROOT, find_program, need, needs_root


def run_pytest(project, *options):
    env = {name: text for name, text in os.environ.items() if not name.startswith("PYTEST_")}
    plugins = ("-p", "lowsuper.pytest_plugin", "-p", "no:cacheprovider")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *options],
        cwd=project,
        env={**env, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=3 * DEADLINE,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@needs_root
def test_example_passes_its_own_tests(tmp_path):
    find_program("redis-server")
    find_program("psql")
    run_pytest(shutil.copytree(ROOT / "tests" / "example", tmp_path / "my shöp"))


@pytest.mark.slow
@needs_root
def test_example_runs_for_an_ordinary_user_too(open_masters):
    project = shutil.copytree(ROOT / "tests" / "example", open_masters.directory / "example")
    become = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
    file = str(project / "services.ini")
    front = open_masters.launch("run", file, "--", "true", prefix=become)
    assert front.wait() == 0, front.lines
    assert open_masters.launch("check", "--strict", file, prefix=become).wait() == 0


@pytest.mark.slow
@needs_root
def test_example_file_in_the_manual_runs(monkeypatch):
    monkeypatch.setenv("LC_ALL", "C")
    page = (ROOT / "docs" / "lowsuper-python.7.rst").read_text()
    (block,) = re.findall(r"code-block:: ini\n\n((?:    .*\n|\n)+)", page)
    with lowsuper.launch(textwrap.dedent(block)) as master:
        states = {name: each.state for name, each in master.status().items()}
        assert states == {"cluster": "done", "postgres": "ready", "redis": "ready"}
        query = ["psql", master.environ["DATABASE"], "-Atc", "show server_encoding"]
        assert subprocess.run(query, capture_output=True, check=True).stdout == b"UTF8\n"
        assert master.environ["REDIS"] == f"redis://{master.address}:6379"


@pytest.mark.slow
@needs_root
def test_example_file_in_the_manual_starts_if_the_pid_of_a_lock_is_reused():
    page = (ROOT / "docs" / "lowsuper-python.7.rst").read_text()
    (block,) = re.findall(r"code-block:: ini\n\n((?:    .*\n|\n)+)", page)
    with (
        lowsuper.launch(textwrap.dedent(block)) as master,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE, user="postgres") as other,
    ):
        master.stop("postgres", wait=True)
        for name in ("db/postmaster.pid", ".s.PGSQL.5432.lock"):
            lock = Path(master.directory, name)
            lock.write_text(f"{other.pid}\n")
            shutil.chown(lock, "postgres")
        master.start("postgres", wait=True)
        assert master.status()["postgres"].state == "ready"


@pytest.mark.slow
@needs_root
def test_fixture_in_the_guide_gives_each_test_a_clean_database(tmp_path):
    guide = (ROOT / "docs" / "integration-tests.rst").read_text()
    page = (ROOT / "docs" / "lowsuper-python.7.rst").read_text()
    for name, text, start in (
        # The guide's own file needs images, and has a test of its own.
        ("services.ini", page.replace("DATABASE=", "DATABASE_URL="), r"\[lowsuper"),
        ("test_a.py", guide, "import sub"),
    ):
        (block,) = re.findall(rf"code-block:: \w+\n\n(    {start}.*\n(?:    .*\n|\n)+)", text)
        (tmp_path / name).write_text(textwrap.dedent(block))
    with (tmp_path / "test_a.py").open("a") as file:
        file.write("def test_1(database): psql(database, '-c', 'insert into t values (1)')\n")
        file.write("test_2 = test_1\n")
    (tmp_path / "schema.sql").write_text("create table t (id int primary key)")
    (tmp_path / "pytest.ini").touch()
    assert "2 passed" in run_pytest(tmp_path)


@pytest.mark.slow
def test_override_in_the_guide_keeps_redis_private(tmp_path):
    find_program("redis-server")
    guide = (ROOT / "docs" / "integration-tests.rst").read_text()
    (block,) = (each for each in guide.split("\n\n") if 'override("redis"' in each)
    (tmp_path / "test_a.py").write_text(
        "def test_a(services):\n"
        "    def ask(text):\n"
        "        return services.exec('redis', f'redis-cli -h {services.address} {text}').stdout\n"
        f"{block}\n"
        "        assert ask('config get bind').split() == ['bind', services.address]\n"
        "        assert 'OOM' in ask('set a b')\n"
    )
    for name in ("services.ini", "pytest.ini"):
        shutil.copy(ROOT / "vagrant" / "project" / name, tmp_path)
    assert "1 passed" in run_pytest(tmp_path)


DJANGO_PROJECT = {
    "services.ini": """\
        [lowsuper]
        run-env = DATABASE=%(run-dir)/db/file
        [daemon:db]
        type = oneshot
        command = mkdir %(run-dir)/db
        [daemon:worker]
        command = sleep 1000
        pre_start = test -s %(run-dir)/db/file
        start = manual
        """,
    "shop/settings.py": """\
        import os
        names = {"NAME": "unused", "TEST": {"NAME": os.environ["DATABASE"]}}
        DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", **names}}
        INSTALLED_APPS = ["django.contrib.contenttypes"]
        """,
    "test_a.py": """\
        from django.contrib.contenttypes.models import ContentType
        from django.db import connection

        def test_without_the_fixture(db):
            assert ContentType.objects.exists()

        def test_file(db, services):
            assert connection.settings_dict["NAME"].startswith(services.directory)

        def test_worker(worker, services):
            assert services.status()["worker"].pid
        """,
}


@pytest.mark.slow
@pytest.mark.parametrize("options", [(), ("-p", "xdist", "-n", "2")], ids=["serial", "xdist"])
def test_django_recipe_in_the_guide_uses_the_private_database(tmp_path, monkeypatch, options):
    need(importlib.util.find_spec("pytest_django") is not None, "pytest-django")
    monkeypatch.setenv("DATABASE", str(tmp_path / "development"))
    guide = (ROOT / "docs" / "integration-tests.rst").read_text()
    # The guide's worker is manual because its database does not exist when the daemons start.
    guide = guide.partition("\nDjango, and")[2]
    block = re.search(r"code-block:: ini\n\n((?:    .*\n)+)", guide)[1]
    conftest = re.search(r"code-block:: python\n\n((?:\n*    .*\n)+)", guide)[1]
    (tmp_path / "shop").mkdir()
    for name, text in {**DJANGO_PROJECT, "pytest.ini": block, "conftest.py": conftest}.items():
        (tmp_path / name).write_text(textwrap.dedent(text))
    assert "3 passed" in run_pytest(tmp_path, "-p", "pytest_django.plugin", *options)
