"""Fixtures for spawn tests: helper builds, spawners and a per-test cgroup.

Loaded as a plugin by tests/conftest.py. The C extension is imported only on demand.
"""

from __future__ import annotations

import contextlib
import errno
import os
import select
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest
from once import find_shared, make_once

from tests.support.polling import attempts
lazy from lowsuper.process import spawn
lazy from tests.support.spawn.spawning import build_program, compile_objects

HELPERS = {
    "installed": (),
    "glibc": ("-Os", "-static"),
    "sanitized": ("-O0", "-g", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"),
}
BUILDS = tuple(HELPERS)


@pytest.fixture(scope="session")
def open_directory():
    """A directory that every user may enter, unlike pytest's."""
    with tempfile.TemporaryDirectory(prefix="spawn-test-") as name:
        path = Path(name)
        path.chmod(0o755)
        yield path


@pytest.fixture(scope="session")
def needs_compiler() -> None:
    if not (shutil.which("cc") or shutil.which("gcc")):
        pytest.skip("needs: a C compiler")


@pytest.fixture(scope="session")
def objects(needs_compiler, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the object file of every C file, compiled once per test run."""
    return make_once(find_shared(tmp_path_factory) / "objects", compile_objects)


@pytest.fixture(scope="session")
def public_program(open_directory: Path, tmp_path_factory: pytest.TempPathFactory):
    """Return a function that builds a world-executable program once per test run."""

    def give(kind: str, name: str, build: Callable[[Path], object]) -> Path:
        path = open_directory / kind / name
        if not path.exists():
            made = make_once(find_shared(tmp_path_factory) / f"{name}-{kind}", build)
            path.parent.mkdir(mode=0o755, exist_ok=True)
            shutil.copyfile(made, path)
            path.chmod(0o755)
        return path

    return give


@pytest.fixture(scope="session")
def make_program(public_program, request: pytest.FixtureRequest):
    """Return a function that provides a lowsuper C program in a `HELPERS` build variant."""

    def make(kind: str, name: str) -> str:
        if kind == "installed":
            return str(Path(spawn.HELPER).with_name(name))
        request.getfixturevalue("needs_compiler")

        def build(path: Path) -> None:
            build_program(path, name, *HELPERS[kind])

        return str(public_program(kind, name, build))

    return make


@pytest.fixture(params=BUILDS)
def helper(request: pytest.FixtureRequest, make_program) -> str:
    """Each build of lowsuper-helper: installed, glibc and sanitized."""
    return make_program(request.param, "lowsuper-helper")


@pytest.fixture
def make_init_program(make_program):
    """Return a function that provides lowsuper-init in a `HELPERS` build variant."""
    return partial(make_program, name="lowsuper-init")


@pytest.fixture(params=BUILDS)
def init_program(request: pytest.FixtureRequest, make_init_program) -> str:
    """Each build of lowsuper-init: installed, glibc and sanitized."""
    return make_init_program(request.param)


def reap_orphans() -> None:
    """Reap exited orphans, since this process may be a subreaper."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG) != (0, 0):
            pass


@pytest.fixture
def spawner(helper: str):
    """A spawner for each build of the helper."""
    made = spawn.Spawner(helper=helper)
    yield made
    made.close()
    reap_orphans()


@pytest.fixture
def plain_spawner():
    """A spawner that uses the installed helper."""
    made = spawn.Spawner()
    yield made
    made.close()
    reap_orphans()


@pytest.fixture(scope="session")
def compiled(open_directory: Path, needs_compiler: None):
    """Return a function that compiles a static program once and returns its path."""
    paths: dict[str, str] = {}

    def compile_program(name: str, source: str) -> str:
        if name not in paths:
            file, path = open_directory / f"{name}.c", open_directory / name
            file.write_text(source)
            compiler = shutil.which("cc") or "gcc"
            subprocess.run([compiler, "-static", "-o", path, file], check=True, timeout=300)
            paths[name] = str(path)
        return paths[name]

    return compile_program


@pytest.fixture(scope="session")
def still(compiled) -> str:
    """A static program that sleeps forever without opening any files."""
    return compiled("still", "#include <unistd.h>\nint main(void) { for (;;) pause(); }\n")


@pytest.fixture(scope="session")
def cgroup_root() -> Path:
    """The cgroup v2 directory of this process."""
    if os.geteuid() != 0:
        pytest.skip("needs: root")
    for line in Path("/proc/self/mounts").read_text().splitlines():
        fields = line.split()
        if fields[2] == "cgroup2" and os.access(fields[1], os.W_OK):
            own = Path("/proc/self/cgroup").read_text().partition("0::/")[2].partition("\n")[0]
            return Path(fields[1], own)
    pytest.skip("needs: cgroup v2")


@pytest.fixture
def cgroup(cgroup_root: Path, request: pytest.FixtureRequest):
    """A per-test cgroup, removed recursively afterwards."""
    path = cgroup_root / f"spawn-test-{os.getpid()}-{abs(hash(request.node.nodeid)):x}"
    path.mkdir()
    yield path
    if not path.exists():
        return
    Path(path, "cgroup.kill").write_text("1")
    for below in sorted((entry for entry in path.rglob("*") if entry.is_dir()), reverse=True):
        wait_until_empty(below)
        remove_cgroup(below)
    remove_cgroup(path)


def remove_cgroup(path: Path) -> None:
    """Remove an empty cgroup, retrying on the EBUSY that can follow the last exit."""
    for _ in attempts(f"cgroup {path} is still busy"):
        try:
            path.rmdir()
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
        else:
            return


def wait_until_empty(path: Path) -> None:
    """Wait until cgroup.events reports that the cgroup is empty."""
    with Path(path, "cgroup.events").open() as events:
        poll = select.poll()
        poll.register(events, select.POLLPRI)
        try:
            while "populated 1" in os.pread(events.fileno(), 256, 0).decode():
                assert poll.poll(20_000), f"timed out waiting for {path} to become empty"
        except OSError as error:
            if error.errno != errno.ENODEV:  # already removed, so it was empty
                raise


@pytest.fixture
def root() -> None:
    """Skip the test unless it runs as root."""
    if os.geteuid() != 0:
        pytest.skip("needs: root")
