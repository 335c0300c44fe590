"""`apply` and `diff` follow an edit of .env, and warn about the caller's own variables."""

from __future__ import annotations

import pytest

from tests.support.hosts.image_host import Host
from tests.support.masters import needs_root

PROJECT = """[lowsuper]
edition = 2
kill-domain = shim
include-env = .env
[daemon:web]
command = sleep 1000
env = V=$(RELEASE)
min_uptime = 10ms
"""


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("jail", ["", "--unshare ipc"])
def test_file_counts_and_caller_is_warned(tmp_path, jail):
    (tmp_path / "lowsuper.ini").write_text(PROJECT)
    with Host(tmp_path) as host:
        host.output(f"echo RELEASE=alpha >.env; lowsuper run lowsuper.ini --daemonize2 log {jail}")
        for verb in ("diff", "apply"):
            warning = host.output(f"RELEASE=beta lowsuper {verb} >/dev/null")
            assert "RELEASE" in warning
            assert "alpha" not in warning
            assert "beta" not in warning
            assert "RELEASE" not in host.output(f"RELEASE=alpha lowsuper {verb} --json")
        host.output("echo RELEASE=beta >.env; lowsuper apply")
        host.output("true" if jail else "lowsuper reexec")
        assert host.output("lowsuper exec web -- sh -c 'echo $V$RELEASE' </dev/null") == "beta\n"
        host.output("echo 'ready = tcp:$(PORT)' >>lowsuper.ini")
        assert "environment" in host.output("PORT=1 lowsuper diff", 1)
        host.output("lowsuper shutdown")


@needs_root
@pytest.mark.slow
@pytest.mark.parametrize("jail", ["", "--unshare ipc"])
def test_variable_that_the_master_overrides_is_noted_unless_quiet(tmp_path, jail):
    (tmp_path / "lowsuper.ini").write_text(PROJECT)
    with Host(tmp_path) as host:
        host.output("echo RELEASE=alpha >.env")
        host.output(f"RELEASE=alpha lowsuper run lowsuper.ini --daemonize2 log {jail}")
        assert "RELEASE" not in host.output("lowsuper apply")
        host.output("echo RELEASE=beta >.env")
        for verb in ("diff", "apply"):
            note = host.output(f"lowsuper {verb} >/dev/null")
            assert "RELEASE" in note
            assert "alpha" not in note
            assert "beta" not in note
            assert host.output(f"lowsuper {verb} -q") == ""
        host.output("lowsuper shutdown")
