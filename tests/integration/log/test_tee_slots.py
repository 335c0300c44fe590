"""The tee clears the ring of a removed daemon, whatever the kernel's page size."""

from __future__ import annotations

from errno import EINVAL

import pytest

from tests.support.hosts.places import refusing
from tests.support.shell import Shell


def daemons(*names: str) -> str:
    sections = (f"[daemon:{x}]\ncommand = sh -c 'echo from-{x}; exec sleep 1000'\n" for x in names)
    return "[lowsuper]\nedition = 2\n" + "".join(sections)


# With large pages, madvise(2) fails for most slots. test_platforms.py boots such a kernel.
@pytest.mark.slow
@pytest.mark.parametrize("call", ["madvise", "fallocate"])
def test_new_daemon_does_not_inherit_the_output_of_a_removed_one(masters, call):
    shell = Shell(masters.runtime)
    master = masters.start(daemons("kept", "old"), prefix=refusing(EINVAL, call))
    master.wait_output("from-old")
    for names in (["kept"], ["kept", "new"]):
        masters.write(daemons(*names))
        assert shell.pipe("apply").returncode == 0
    master.wait_output("from-new")
    for name in ("kept", "new"):
        assert shell.pipe("logs", name).stdout == f"from-{name}\n"
