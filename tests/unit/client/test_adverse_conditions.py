"""The client and its commands with a frozen master, unusable streams and extreme arguments."""

import json
import os
import pickle
import socket
from time import monotonic
from unittest.mock import Mock

import pytest

from lowsuper.client import (
    Client,
    ClientError,
    Daemon,
    NoMasterError,
    UnknownNameError,
    WaitTimeoutError,
    connect,
    discovery,
)
from lowsuper.client.connection import milliseconds_until
from lowsuper.client.fetch import MissingFileError
from lowsuper.client.launch import LaunchError, launch
from lowsuper.commands import attach
from lowsuper.commands.errors import report_error
from lowsuper.commands.execute import StreamRelay
from lowsuper.commands.main import main
from lowsuper.commands.subcommands import Invocation
from lowsuper.control.discovery import RunningMaster
from lowsuper.linux.stdio import PartialWriter


@pytest.fixture
def frozen(tmp_path):
    """Yield the path of a socket that accepts no connection, and has room for two."""
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "s"))
        listener.listen(1)
        yield str(tmp_path / "s")


def test_shutdown_of_a_frozen_master_times_out(frozen):
    assert main(["shutdown", "-n", frozen, "--timeout=1ms"]) == 124


def test_full_standard_error_keeps_the_exit_status():
    saved = os.dup(2)
    try:
        with open("/dev/full", "wb") as full:
            os.dup2(full.fileno(), 2)
        assert main(["signal"]) == 2
    finally:
        os.dup2(saved, 2)
        os.close(saved)


def test_full_queue_of_a_frozen_master_does_not_outlast_the_deadline(frozen):
    for _ in range(2):
        Client(frozen).close()
    with pytest.raises(WaitTimeoutError):
        Client(frozen, end=monotonic() + 0.05)


@pytest.mark.parametrize("method", ["disable", "enable"])
def test_timeout_covers_the_request(frozen, monkeypatch, method):
    monkeypatch.setattr("lowsuper.client.master.TIMEOUT", 0.01)
    with Client(frozen) as master, pytest.raises(ClientError, match="did not respond"):
        getattr(master, method)("web", timeout=0.01)


def test_month_fits_the_argument_of_poll():
    assert milliseconds_until(None, monotonic() + 30 * 86400) < 2**31


def test_timeout_of_zero_expires(frozen):
    with Client(frozen) as master, pytest.raises(WaitTimeoutError):
        master.apply(timeout=0)


def list_two(monkeypatch, path):
    masters = [RunningMaster(name, 2**22 + 1, f"/{name}.ini", path) for name in "ab"]
    monkeypatch.setattr(discovery, "list_instances", lambda: masters)


@pytest.mark.parametrize("target", ["", "a.ini"])
def test_search_in_a_deleted_directory(tmp_path, monkeypatch, target):
    list_two(monkeypatch, "/absent")
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with pytest.raises(NoMasterError):
        connect(target)


@pytest.mark.parametrize("error", [ClientError("silent", ""), WaitTimeoutError("timeout", "")])
def test_frozen_master_may_have_the_name(monkeypatch, error):
    list_two(monkeypatch, "/absent")
    errors = [error, UnknownNameError("unknown-name", "")]
    monkeypatch.setattr(discovery, "connect_instance", Mock(side_effect=errors))
    with pytest.raises(ClientError) as caught:
        connect("", ["web"])
    assert caught.value is error


def test_empty_list_does_not_reload_the_master(frozen):
    with Client(frozen, end=monotonic() + 1) as master, pytest.raises(ClientError) as caught:
        master.reload([])
    assert caught.value.code == "bad-request"


def test_attach_takes_the_input_of_nohup_as_empty(monkeypatch):
    with open(os.devnull, "wb") as file:
        monkeypatch.setattr(attach, "STDIN", file.fileno())
        assert attach._read_input(1) == b""


def test_infinite_timeout_is_accepted(frozen, monkeypatch):
    monkeypatch.setattr("lowsuper.client.connection.ControlConnection._check_version", Mock())
    with Client(frozen, end=monotonic()) as master, pytest.raises(WaitTimeoutError):
        master.wait("web", timeout=float("inf"))


@pytest.mark.parametrize("kind", [ClientError, WaitTimeoutError, LaunchError, MissingFileError])
def test_error_survives_pickling(kind):
    error = kind("code", "text", {"web": "down"})
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (kind, "text", vars(error))


def test_json_error_with_an_earlier_exit(capfd):
    answer = {"daemons": [vars(Daemon({"exit": {"code": 1}}))]}
    call = Invocation("stop", ("web",), {"json": ""})
    assert report_error(call, WaitTimeoutError("timeout", "", answer)) == 124
    assert json.loads(capfd.readouterr().out)["daemons"] == [{"exit": {"code": 1}}]


def test_relative_socket_survives_a_change_of_directory(frozen, monkeypatch):
    monkeypatch.chdir(os.path.dirname(frozen))
    with Client("./s") as master:
        monkeypatch.chdir("/")
        master.open_another().close()


def test_launch_accepts_an_infinite_timeout(monkeypatch):
    monkeypatch.setattr("subprocess.Popen", Mock(side_effect=ChildProcessError))
    with pytest.raises(ChildProcessError), launch("a.ini", timeout=float("inf")):
        pass


def test_timeout_of_apply_names_the_master(frozen):
    with Client(frozen, "shop") as master, pytest.raises(WaitTimeoutError, match="master shop"):
        master.apply(timeout=0.01)


def test_signal_for_exec_is_forgotten_once_the_reader_moves(tmp_path):
    relay = StreamRelay.__new__(StreamRelay)  # the constructor would block signals
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as idle,
        (tmp_path / "out").open("wb") as out,
    ):
        vars(relay).update(
            _signal_fd=idle.fileno(), _deadline=None, _stop_signal=1, _signalled_at=0
        )
        relay._writers = {out.fileno(): PartialWriter(out.fileno())}
        relay._write_output(b"text", out.fileno())
    assert not relay._stop_signal


@pytest.mark.parametrize("kind", ["pipe", "socket"])
def test_bulk_output_takes_few_writes_and_never_blocks(kind):
    source, target = os.pipe() if kind == "pipe" else (x.detach() for x in socket.socketpair())
    writer = PartialWriter(target)
    sizes = list(iter(lambda: writer.write(bytes(1 << 16)), 0))
    assert sizes[0] > 4096
    assert os.get_blocking(target)
    assert len(os.read(source, 1 << 24)) == sum(sizes)
    for fd in {source, target, writer._fd}:
        os.close(fd)
    if writer._socket is not None:
        writer._socket.close()
