"""Which command of an init ends a container, and so stops smart daemons and ignores a SIGTERM."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lowsuper.master import poweroff


@pytest.mark.parametrize(
    ("command", "is_host", "expected"),
    [
        pytest.param("tini -- lowsuper", False, True, id="tini"),
        pytest.param("lowsuper-init -- lowsuper", False, True, id="entry point"),
        pytest.param("lowsuper-init -- lowsuper", True, False, id="appliance with a command"),
        pytest.param("lowsuper-init", False, False, id="system container"),
        pytest.param("lowsuper-init --deadline=30", False, False, id="system option"),
        pytest.param("systemd --system", False, False, id="systemd"),
    ],
)
def test_master_of_a_system_ends_no_container(monkeypatch, command, is_host, expected):
    namespace = SimpleNamespace(st_ino=poweroff.INITIAL_PID_NAMESPACE + (not is_host))
    system = SimpleNamespace(
        getpid=lambda: 2, getppid=lambda: 1, listdir=lambda _: ["2"], stat=lambda _: namespace
    )
    words = command.split()
    proc = SimpleNamespace(
        stat=lambda _: SimpleNamespace(comm=words[0], ppid=1, starttime=0),
        read_file=lambda _: "\0".join((*words, "")),
    )
    monkeypatch.setattr(poweroff, "os", system)
    monkeypatch.setattr(poweroff, "proc", proc)
    assert poweroff.ends_pid_namespace() == expected
