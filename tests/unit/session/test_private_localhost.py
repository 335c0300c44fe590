"""What `run --private-localhost` refuses, and which messages name the option."""

from __future__ import annotations

import os
import socket
import stat

import pytest

from lowsuper.client import enclosing
from lowsuper.client.connection import ClientError
from lowsuper.core.base.errors import ConfigError, KernelError, UnsupportedError
from lowsuper.core.spec.publish import PublishedPort
from lowsuper.linux import proc
from lowsuper.network import host_ports, pasta_command
from lowsuper.session import attached, channel, command, host_sockets
from lowsuper.session.host_sockets import HostSockets
from tests.support.pure.config_world import load_text

OPTION = "--private-localhost"
RUN_DIR = "/tmp/lowsuper-0123456789ab"
MAIN = "[lowsuper]\nedition = 2\n"
DB = "[daemon:db]\ncommand = db\nnetwork = n\n"
IMAGE = "image = docker://db\n"


def list_refusals(text, run_dir=RUN_DIR, allowed=()):
    """Return the problems with which the master of a run rejects a file."""
    runner = channel.RunnerChannel(-1, None, None)
    runner.directory = run_dir
    spec = load_text(text)
    runner.adapt(spec)  # accepted without the option
    runner.host_sockets = HostSockets(allowed)
    try:
        runner.adapt(spec)
    except ConfigError as error:
        return error.problems
    return ()


def check_refusal(before, line, after=""):
    """Check that only one line is refused, and return its problem."""
    (problem,) = list_refusals(f"{before}{line}\n{after}")
    assert problem.origin.file.endswith("main.ini")
    assert problem.origin.line == before.count("\n") + 1
    assert problem.is_error
    assert OPTION in problem.reason
    assert problem.advice
    return problem


@pytest.mark.parametrize(
    "line",
    [
        "publish = 53:53/udp",
        "publish = 8080:80/pasta",
        "publish = 192.0.2.1:8080:80",
        "publish = [2001:db8::1]:8080:80",
        "listen = 127.0.0.1:8080",
        "listen = @db",
        "pre_start = +true",
        "reload_command = +true",
        "stop_command = -+true",
        "post_stop = +-true",
        "on_failure = +true",
        "mounts = /srv/missing:/data",
        "mounts = /usr:/data:rw",
        "mounts = /srv/data:/data:copy",
        f"mounts = {RUN_DIR}/../data:/data",
        f"mounts = {RUN_DIR}-other:/data",
        "mounts = /run/postgresql:/run/postgresql:ro",
        "mounts = /run:/run:ro",
        "mounts = /tmp:/tmp:ro",
        "mounts = /:/host:ro",
        "mounts = /run/mysqld/mysqld.sock:/tmp/mysql.sock:ro",
        "mounts = /tmp/.s.PGSQL.5433:/tmp/.s.PGSQL.5432:ro",
    ],
)
def test_refusal_names_its_line_the_option_and_a_remedy(line):
    harmless = "publish = 53:53\nmounts = /srv/certs:/certs:ro\npre_start = true\n"
    assert check_refusal(MAIN + DB + IMAGE, line, harmless).daemon == "db"


@pytest.mark.parametrize("lines", ["", "type = oneshot\n", "start = manual\n", "replicas = 3\n"])
def test_daemon_on_the_hosts_network_is_refused(lines):
    assert check_refusal(MAIN + DB, "[daemon:job]", f"command = job\n{lines}").daemon == "job"


def test_attached_daemon_is_refused():
    check_refusal("[uwsgi]\n", "attach-daemon = job")


def test_existing_namespace_is_refused():
    check_refusal(f"{MAIN}[daemon:job]\ncommand = job\n", "netns = /proc/1/ns/net")


@pytest.mark.parametrize(
    "line",
    [
        "namespace = /srv/root",
        "namespace-image = docker://db",
        "chroot = /srv/root",
        "pivot-root = /srv/root",
        "unshare = net",
        "unshare2 = net",
        "setns = /run/other.sock",
    ],
)
def test_jail_is_refused(line):
    check_refusal("[uwsgi]\n", line, "attach-daemon = job\n")


def test_all_refusals_are_reported_together():
    assert len(list_refusals(f"{MAIN}{DB}mounts = /a:/a;/b:/b\npublish = 53:53/udp\n")) == 3


@pytest.mark.parametrize(
    "line",
    [
        "publish = 5432:5432",
        "publish = 0.0.0.0:5432:5432",
        "publish = 127.8.9.10:5432:5432",
        "publish = [::1]:5432:5432",
        "publish = [::]:5432:5432",
        "listen = /run/db.sock",
        "pre_start = -true",
        "mounts = /srv/data:/data:ro",
        f"mounts = {RUN_DIR}:/shared",
        f"mounts = {RUN_DIR}/db:/var/lib/mysql:copy",
        f"mounts = {__file__}:/etc/db.conf",
        "mounts = /srv/init:/docker-entrypoint-initdb.d",
        "[daemon:offline]\ncommand = job\nnamespaces = net",
    ],
)
def test_harmless_setting_is_accepted(line):
    assert not list_refusals(f"{MAIN}{DB}{IMAGE}{line}\n")


def test_link_out_of_the_run_directory_is_refused(tmp_path):
    (tmp_path / "data").symlink_to("/srv/data")
    assert list_refusals(f"{MAIN}{DB}mounts = {tmp_path}/data:/data\n", str(tmp_path))


def test_single_file_is_writable_only_in_the_run_directory(tmp_path):
    (tmp_path / "run").mkdir()
    sources = [tmp_path / "db.sqlite3", tmp_path / "run/db.sqlite3"]
    for each in sources:
        each.touch()
    runner = channel.RunnerChannel(-1, None, None)
    runner.directory = f"{tmp_path}/run"
    runner.host_sockets = HostSockets(())
    spec = runner.adapt(load_text(f"{MAIN}{DB}mounts = {sources[0]}:/a;{sources[1]}:/b\n"))
    assert [each.read_only for x in spec.daemons for each in x.mounts] == [True, False]


def test_run_inside_the_command_needs_no_network_but_shares_no_data(monkeypatch):
    monkeypatch.setenv("LOWSUPER_LOCALHOST", "net:[1]")
    runner = channel.RunnerChannel(-1, None, None)
    text = f"{MAIN}[daemon:db]\ncommand = db\n"
    assert runner.adapt(load_text(text)).daemons
    with pytest.raises(ConfigError):
        runner.adapt(load_text(f"{text}mounts = /srv/data:/data\n"))


def test_no_directory_is_private_if_the_run_has_none():
    assert list_refusals(f"{MAIN}{DB}mounts = /tmp/db:/data\n", "")


def test_launch_is_refused():
    with pytest.raises(ValueError, match=OPTION):
        command.RunOptions([OPTION, command.ATTACHED, "3", "--"])


def test_pasta_never_publishes_on_the_host(monkeypatch):
    monkeypatch.setattr(host_ports, "_netns", "/proc/self/ns/net")
    with pytest.raises(UnsupportedError, match=OPTION):
        pasta_command.build_command([PublishedPort("127.0.0.1", 8080, 80)], forwards_dns=False)


def test_reuse_is_refused_in_another_network_namespace(monkeypatch):
    monkeypatch.setenv("LOWSUPER_LOCALHOST", "net:[1]")
    with pytest.raises(ClientError, match=OPTION):
        enclosing._require_same_localhost()


@pytest.mark.parametrize("is_private", [False, True])
def test_advice_to_renew_a_shell_keeps_the_option(monkeypatch, is_private):
    monkeypatch.setenv("LOWSUPER_LOCALHOST", "net:[1]" if is_private else "")
    monkeypatch.delenv("LOWSUPER_RUN_MASTER", raising=False)
    with pytest.raises(ClientError) as raised:
        enclosing.EnclosingRun("services.ini")
    assert (OPTION in str(raised.value)) == is_private


@pytest.mark.parametrize("kind", ["master", "launch", "run", "private run"])
def test_busy_port_names_the_option_only_where_it_can_be_added(monkeypatch, kind):
    monkeypatch.setattr(host_ports, "_suggests_option", False)
    monkeypatch.setattr(host_ports, "_netns", "unused" if kind == "private run" else "")
    monkeypatch.setattr(host_ports, "open_socket", socket.socket)
    monkeypatch.setattr(channel, "find_socket_path", lambda *_: "none")
    monkeypatch.setattr(attached, "resolve_master", lambda _: None)
    spec = load_text(f"{MAIN}{DB}publish = 5432:5432\n")
    if kind == "launch":
        attached.AttachedChannel(-1, None, "", "", "").on_locked(spec, None)
    elif kind != "master":
        channel.RunnerChannel(-1, None, None).on_locked(spec, None)
    with socket.create_server(("127.0.0.1", 0)) as server, pytest.raises(KernelError) as raised:
        host_ports.check_bind(PublishedPort(*server.getsockname(), 5432))
    assert "%(free-port:NAME)" in raised.value.advice
    assert (OPTION in raised.value.advice) == (kind == "run")


@pytest.mark.parametrize("is_relative", [False, True])
def test_socket_is_found_wherever_it_is_bound(tmp_path, monkeypatch, is_relative):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "own").mkdir()
    path = tmp_path / "own/db.sock"
    name = "own/new" if is_relative else str(tmp_path / "own/new")
    with socket.create_server(name, family=socket.AF_UNIX) as server:
        (tmp_path / "own/new").rename(path)  # as ssh does
        assert str(path) in HostSockets(()).list_present()
        for allowed in (path, tmp_path):
            assert str(path) not in HostSockets([str(allowed)]).list_present()
        text = f"{MAIN}{DB}{IMAGE}mounts = {tmp_path}:/app:ro\n"
        (problem,) = list_refusals(text)
        assert str(path) in problem.reason
        assert not list_refusals(text, allowed=[str(path)])
        server.setblocking(False)
        with pytest.raises(BlockingIOError):  # the search has not connected
            server.accept()


def test_socket_of_an_invisible_server_is_found_through_a_variable(tmp_path, monkeypatch):
    path = tmp_path / "bus"
    path.touch()
    monkeypatch.setenv("ADDRESS", f"unix:path={path},guid=1")
    assert str(path) not in HostSockets(()).list_present()
    path.unlink()
    os.mknod(path, stat.S_IFSOCK)
    os.utime(path, (1, 1))
    sockets = HostSockets(())
    assert str(path) in sockets.list_present()
    path.unlink()  # it was stale, and a daemon of the run takes its place
    os.mknod(path, stat.S_IFSOCK)
    assert str(path) not in sockets.list_present()


def test_socket_that_an_earlier_test_left_can_be_replaced(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PWD", str(tmp_path))
    monkeypatch.setattr(proc, "list_pids", lambda: [os.getpid()])
    monkeypatch.setattr(host_sockets, "_read_names", lambda _pid: {"live"})
    for name in ("live", "stale", "variable"):
        os.mknod(name, stat.S_IFSOCK)
    monkeypatch.setenv("ADDRESS", f"unix:{tmp_path}/variable")
    hidden = (path for path in HostSockets(()).list_present() if path.startswith(f"{tmp_path}/"))
    assert sorted(map(os.path.basename, hidden)) == ["live", "variable"]


def test_allowed_socket_requires_a_private_localhost():
    with pytest.raises(ValueError, match=OPTION):
        command.RunOptions(["--allow-socket", "/run/docker.sock", "--", "true"])
