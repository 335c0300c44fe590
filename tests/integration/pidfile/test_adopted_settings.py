"""A new master notices that an adopted daemon was started with other settings."""

import subprocess

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import (
    NOBODY,
    domain_type_options,
    kill_all,
    needs_root,
    wait_file,
    wait_gone,
)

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
        ("shim", CONFIG + "env_expand = A=1\n", ["env"]),
    ],
    ids=["command", "env", "inherited", "template"],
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


@pytest.mark.parametrize(
    ("rotation", "changed"), [("", {}), ("log_maxsize = 1M", {"d": ["log"]})], ids=["run", "daemon"]
)
def test_new_log_is_a_change_unless_the_output_follows(masters, rotation, changed):
    """The rotation of another writer takes away the FIFO that a master could direct elsewhere."""
    other = f"[daemon:other]\ncommand = sleep 1000\nlog = {{T}}/old.log\n{rotation}\n"
    launch(masters, CONFIG + "log_timestamps = false\nlog = {T}/old.log\n" + other)
    masters.start(CONFIG + "log_timestamps = false\nlog = {T}/new.log\n" + other)
    assert find_changed(masters) == changed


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


PROBED = """{options}
[daemon:d]
command = {command}
pidfile = {{T}}/pid
daemonize = true
health = exec:id -u >{{T}}/out/new && mv {{T}}/out/new {{T}}/out/uid
health_every = 100ms
{keys}
"""
AS_NOBODY = f"setpriv --reuid {NOBODY} --regid {NOBODY} --clear-groups sleep 1000"


def probed(options="", keys="", command="sleep 1000"):
    return PROBED.format(options=options, keys=keys, command=command)


@pytest.fixture
def probe_uid(open_masters):
    """A function that returns the user of a health check that begins after its call."""
    directory = open_masters.directory / "out"
    directory.mkdir()
    directory.chmod(0o777)

    def observe():
        (directory / "new").unlink(missing_ok=True)  # a killed check may have left it
        for _ in range(2):  # the first check may have begun earlier
            (directory / "uid").unlink(missing_ok=True)
            wait_file(directory / "uid")
        return int((directory / "uid").read_text())

    return observe


@needs_root
@pytest.mark.parametrize(
    ("before", "after", "uid"),
    [
        (probed(keys="uid = nobody"), probed(), NOBODY),
        (probed("uid = nobody\nmaster-as-root = true"), probed(), NOBODY),
        (probed(), probed(keys="uid = nobody"), NOBODY),
        (probed(command=AS_NOBODY), probed("env = A=1", command=AS_NOBODY), 0),
    ],
    ids=["key removed", "option removed", "key added", "switches itself"],
)
def test_probe_gains_no_privilege_by_an_adoption(open_masters, probe_uid, before, after, uid):
    open_masters.allow_survivors()
    master = open_masters.start(before)
    probe_uid()
    assert master.stop() == 0
    master = open_masters.start(after)
    assert probe_uid() == uid
    ask(open_masters, "reexec")
    master.wait_line("reexec: now running")
    assert probe_uid() == uid


@needs_root
def test_probe_of_an_adopted_process_does_not_use_an_earlier_launch(open_masters, probe_uid):
    open_masters.allow_survivors()
    open_masters.start(probed())
    assert probe_uid() == 0
    assert open_masters.run("stop", "d").returncode == 0
    open_masters.write(probed(keys="uid = nobody"))
    assert open_masters.run("apply").returncode == 0
    with subprocess.Popen(["sleep", "1000"], user=NOBODY, group=NOBODY) as process:
        try:
            (open_masters.directory / "pid").write_text(f"{process.pid}\n")
            assert open_masters.run("start", "d").returncode == 0
            assert probe_uid() == NOBODY
        finally:
            process.kill()
