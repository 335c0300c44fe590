"""A configuration that cannot take effect fails the command and leaves the service up."""

import socket

import pytest

from lowsuper.client import ClientError, connect
from tests.support.control import socket_of
from tests.support.polling import wait_until

APP = "[daemon:app]\ncommand = echo ran $RELEASE in $(pwd); exec sleep 1000\n"


def test_failed_hook_restores_the_daemons_with_their_environment(masters):
    (masters.directory / "old").mkdir()
    alert = "on-failure = echo alert $FAILED_REASON [$FAILED_DAEMON]\n"
    master = masters.start(f"hook-as-user = putenv:RELEASE=one\nchdir2 = old\n{alert}{APP}")
    master.wait_output("^ran one in .*/old$")
    masters.write(f"hook-as-user = putenv:RELEASE=two\nexec-as-user = exit 7\n{APP}")
    with connect(socket_of(masters)) as control:
        with pytest.raises(ClientError, match="exec-as-user"):
            control.reload()
        assert control.diff()["master"]
    master.wait_output("^ran one in .*/old$")
    wait_until(lambda: master.drain() or "alert reload-failed []" in master.text, "no alert")
    assert len(master.find_events("HookStarted", option="chdir2")) == 1
    assert master.stop() == 0


def test_reload_waits_for_its_hooks_but_not_for_readiness(masters):
    master = masters.start(APP)
    masters.write(f"exec-as-user = sleep 0.2; touch done\n{APP}ready = file:never\n")
    with connect(socket_of(masters)) as control:
        control.reload()
    assert (masters.directory / "done").exists()
    assert master.stop() == 0


@pytest.mark.parametrize("text", ["<html>404 Not Found</html>\n", "[other]\nkey = value\n"])
def test_file_without_a_known_section_is_refused(masters, text):
    master = masters.start(APP)
    with connect(socket_of(masters)) as control:
        (masters.directory / "test.ini").write_text(text)
        for command in (control.apply, control.reload):
            with pytest.raises(ClientError):
                command()
        assert control.status()["app"].pid == master.pid_of("app")
        (masters.directory / "test.ini").write_text("# intentionally empty\n")
        assert control.apply()["changes"]["removed"] == ["app"]
    assert master.stop() == 0


@pytest.mark.parametrize("command", ["apply", "reload"])
@pytest.mark.parametrize(
    "mistake",
    [
        "command = ./missing",
        "command = sleep 999\nchdir = missing",
        "command = sleep 999\nenvfile = missing",
        "command = sleep 999\nlisten = {{T}}/missing/socket",
        "command = sleep 999\nlisten = 127.0.0.1:{port}",
        "command = sleep 999\nlisten = {{T}}/taken",
    ],
)
def test_change_that_is_bound_to_fail_stops_nothing(masters, command, mistake):
    master = masters.start(APP)
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(socket.AF_UNIX) as unix:
        unix.bind(str(masters.directory / "taken"))
        unix.listen()
        masters.write("[daemon:app]\n" + mistake.format(port=tcp.getsockname()[1]))
        with connect(socket_of(masters)) as control:
            with pytest.raises(ClientError):
                getattr(control, command)()
            assert control.status()["app"].pid == master.pid_of("app")
            assert "app" in control.diff()["changed"]
    assert master.stop() == 0


def test_missing_program_may_be_created_by_pre_start(masters):
    master = masters.start(APP)
    masters.write("[daemon:app]\npre_start = cp /bin/sleep sleep\ncommand = ./sleep 1000\n")
    with connect(socket_of(masters)) as control:
        control.apply(wait=True)
    assert master.stop() == 0
