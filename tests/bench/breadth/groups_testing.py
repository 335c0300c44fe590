"""Launched masters and the pytest plugin, here and in another machine."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tests.bench.breadth.bench import Bench, group
from tests.bench.breadth.files import (
    HEAD,
    HELLO,
    daemons,
    make_tree,
    repeat,
    write,
)
from tests.bench.breadth.processes import adopting_orphans
from tests.support.hosts.sshd import open_guest
from tests.support.masters import IS_ROOT, need

ISOLATE = "--override-ini=lowsuper_isolate=true"


def time_services(bench: Bench, count: int, *options: str) -> None:
    write("services.ini", HEAD + daemons(count, command=HELLO))
    write("test_pass.py", repeat(20, "def test_{i}(services): pass\n"))
    write("test_fail.py", repeat(3, "def test_{i}(services): assert False\n"))
    bench.pytest("pytest, 20 tests", "test_pass.py", *options)
    bench.pytest("pytest, 20 isolated tests", "test_pass.py", ISOLATE, *options)
    bench.pytest("pytest, 3 failing tests", "test_fail.py", *options, codes=(1,))


def time_tests(bench: Bench, count: int, *options: str) -> None:
    write("services.ini", HEAD + daemons(3, command=HELLO))
    write("test_pass.py", repeat(count, "def test_{i}(services): pass\n"))
    bench.pytest("pytest", *options)
    bench.pytest("pytest, isolated", ISOLATE, *options)


@group(1, 10, 100)
def services(bench: Bench, count: int) -> None:
    write("pytest.ini", "[pytest]\n")
    time_services(bench, count)
    bench.command("run -q services.ini -- true")
    launch = "with lowsuper.launch('services.ini') as master:\n    "
    bench.python("API: launch, describe", launch + "master.describe()")
    bench.python("API: launch, override", launch + "with master.override('d0', env='A=1'): pass")


@group(5, 50, 500)
def tests(bench: Bench, count: int) -> None:
    write("pytest.ini", "[pytest]\n")
    time_tests(bench, count)


@contextlib.contextmanager
def open_machine() -> Iterator[str]:
    """Enter a new project, and yield the option that runs its daemons in a guest.

    The guest has the lowsuper of this interpreter, whatever LOWSUPER says.
    """
    need(IS_ROOT, "root")
    directory = Path.cwd()
    write("project/pytest.ini", "[pytest]\n")
    with open_guest(directory) as guest, contextlib.chdir("project"), adopting_orphans():
        write("../ssh-config", guest.ssh_config())
        yield f"--lowsuper-ssh-config={directory}/ssh-config"


@group(1, 10, 100)
def remote_services(bench: Bench, count: int) -> None:
    with open_machine() as option:
        time_services(bench, count, option)


@group(5, 50, 500)
def remote_tests(bench: Bench, count: int) -> None:
    with open_machine() as option:
        time_tests(bench, count, option)


@group(50, 500, 5000)
def remote_files(bench: Bench, count: int) -> None:
    with open_machine() as option:
        make_tree("src", count)
        write("services.ini", HEAD + daemons(1))
        write("test_pass.py", "def test_it(services): pass\n")
        bench.pytest("pytest", "test_pass.py", option)
