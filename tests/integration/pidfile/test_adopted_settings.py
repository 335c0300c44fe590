"""A new master notices that an adopted daemon was started with other settings."""

import subprocess

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import domain_type_options, kill_all, wait_gone

CONFIG = """env = SHARED=first
[daemon:d]
command = sleep 1000
pidfile = {T}/pid
daemonize = true
env = TOKEN=secret
stop_timeout = 1m
"""
EDITED = CONFIG.replace("1000", "1001")
WARNING = "d: settings have changed"


def launch(masters, config=CONFIG):
    """Leave the daemon running without a master, and return its PID."""
    masters.allow_survivors()
    master = masters.start(config)
    assert master.stop() == 0
    return master.pid_of("d")


def ask(masters, verb):
    with Client(socket_of(masters)) as client:
        return client.done(verb)


def find_changed(masters):
    return ask(masters, "diff")["changes"]["changed"]


@pytest.mark.parametrize(
    ("domain", "config", "keys"),
    [
        ("cgroup", EDITED, ["command"]),
        ("shim", CONFIG.replace("secret", "other"), ["env"]),
        ("shim", CONFIG.replace("first", "second"), []),
    ],
    ids=["command", "env", "inherited"],
)
def test_change_is_reported_and_left_to_apply(masters, domain, config, keys):
    option = domain_type_options(domain)
    pid = launch(masters, option + CONFIG)
    assert not any("secret" in each.read_text() for each in masters.directory.glob("state/pid-*"))
    master = masters.start(option + config)
    assert find_changed(masters) == {"d": keys}
    assert master.has_line(WARNING)
    assert master.pid_of("d") == pid
    ask(masters, "apply")
    assert master.wait_started("d") != pid
    wait_gone(pid)
    assert not find_changed(masters)


@pytest.mark.slow
def test_change_is_remembered_until_it_is_undone(masters):
    pid = launch(masters)
    masters.start(EDITED).kill()
    master = masters.start(EDITED)
    ask(masters, "reexec")
    master.wait_line("reexec: now running")
    for config, changed in ((EDITED, {"d": ["command"]}), (CONFIG, {})):
        masters.write(config)
        ask(masters, "reload")
        master.wait_event("ReloadCompleted")
        assert find_changed(masters) == changed
        assert master.pid_of("d") == pid


@pytest.mark.slow
def test_settings_that_adoption_applies_are_no_change(masters):
    launch(masters)
    masters.start("\n" + CONFIG.replace("1m", "2m")).expect_silence(WARNING)
    assert not find_changed(masters)


@pytest.mark.parametrize("text", [b"", b"\ncommand=1 \xff env"], ids=["earlier release", "damaged"])
def test_unknown_settings_are_no_change(masters, text):
    pid = launch(masters)
    (lock,) = masters.directory.glob("state/pid-*.lock")
    lock.write_bytes(text)
    assert masters.start(EDITED).pid_of("d") == pid
    assert not find_changed(masters)


@pytest.mark.slow
def test_settings_of_a_replaced_process_are_forgotten(masters):
    kill_all([launch(masters)])
    with subprocess.Popen(["sleep", "1001"], start_new_session=True) as process:
        try:
            (masters.directory / "pid").write_text(f"{process.pid}\n")
            for _ in range(2):
                master = masters.start(EDITED)
                assert master.pid_of("d") == process.pid
                assert not find_changed(masters)
                assert master.stop() == 0
        finally:
            process.kill()
