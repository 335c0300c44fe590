"""A re-exec loads no code from the master's working directory, which a daemon may write."""

import sys
from pathlib import Path

import cffi
import pytest

import lowsuper
from tests.support.masters import RUNTIME, Master
from tests.support.shell import PROGRAM

CONFIG = """chdir = {T}/app
[daemon:web]
command = sh -c 'echo "path is ${PYTHONPATH-unset}."; exec sleep 1000'
"""
MAIN = "import sys; from lowsuper.cli import main; sys.exit(main())"


@pytest.mark.parametrize(
    ("program", "path"),
    [
        ((sys.executable, "-m", "lowsuper"), ""),
        ((sys.executable, "-c", MAIN), ""),
        ((sys.executable, "-u", "script.py"), ""),
        (PROGRAM, "."),
        (PROGRAM, ":/nonexistent"),
    ],
    ids=["module", "text", "relative script", "dot", "empty entry"],
)
def test_reexec_ignores_the_modules_in_the_working_directory(masters, program, path):
    start = masters.directory / "start"
    app = masters.directory / "app"
    start.mkdir()
    app.mkdir()
    (start / "script.py").write_text(MAIN)
    for name in ("lowsuper.py", "select.py", "json.py", "script.py"):
        (app / name).write_text(f"open('{app}/imported', 'w').close()")
    started_so = type("StartedSo", (Master,), {"program": program})
    env = {RUNTIME: str(masters.runtime), "PYTHONPATH": path}
    master = masters.adopt(started_so(str(masters.write(CONFIG)), cwd=start, env=env))
    master.wait_ready().wait_output("path is")
    for _ in range(2):
        result = masters.run("reexec")
        assert not (app / "imported").exists()
        assert result.returncode == 0, result.stderr
    assert masters.run("restart", "web").returncode == 0
    assert master.wait_output(r"path is (.*)\.")[1] == path


def test_reexec_finds_a_checkout_that_was_entered_through_a_link(masters):
    checkout = masters.directory / "checkout"
    checkout.mkdir()
    (checkout / "lowsuper").symlink_to(lowsuper.__path__[0])
    link = masters.directory / "current"
    link.symlink_to(checkout)
    (masters.directory / "app").mkdir()
    # Without the site module, the interpreter finds the libraries but not an installed lowsuper.
    libraries = masters.directory / "libraries"
    libraries.mkdir()
    for path in Path(cffi.__file__).parents[1].iterdir():
        if path.name != "lowsuper":
            (libraries / path.name).symlink_to(path)
    started_so = type("StartedSo", (Master,), {"program": (sys.executable, "-S", "-m", "lowsuper")})
    env = {RUNTIME: str(masters.runtime), "PYTHONPATH": str(libraries), "PWD": str(link)}
    masters.adopt(started_so(str(masters.write(CONFIG)), cwd=link, env=env)).wait_ready()
    for _ in range(2):
        result = masters.run("reexec")
        assert result.returncode == 0, result.stderr
