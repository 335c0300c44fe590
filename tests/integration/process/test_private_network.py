"""Test `network` and `publish` with the real pasta, on a host simulated by private namespaces."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from lowsuper.client import ClientError
from lowsuper.linux import native
from tests.support.hosts.images import build_image, require
from tests.support.hosts.sites import ROUTER, STUB, TCP, UDP, Stack, exchange
from tests.support.masters import DEADLINE, needs_root, send, wait_file, wait_gone, wait_text
from tests.support.polling import retry, wait_until

pytestmark = needs_root

MEMBER = "[daemon:web]\ncommand = sleep 1000\nnetwork = shop\n"
SERVER = "[daemon:web]\ncommand = busybox httpd -f -h {T} -p "


@pytest.fixture
def site(masters, tmp_path):
    with ExitStack() as stack:
        yield Stack(masters, tmp_path, stack)


def pid_of(client, name):
    return client.status()[name].pid


def test_members_share_a_network_that_only_published_ports_enter(site):
    others = MEMBER.replace("web", "db") + MEMBER.replace("web", "far").replace("shop", "far")
    client = site.start(f"master-as-root = true\nuid = 65534\n{MEMBER}publish = 8080:80\n{others}")
    host, (web, db, far) = site.host.pid, (pid_of(client, x) for x in ("web", "db", "far"))
    front, database = site.listen(web, "", 80), site.listen(db, "", 5432)
    exchange(site.connect(host, "127.0.0.1", 8080), front)
    exchange(site.connect(web, "127.0.0.1", 5432), database)
    site.listen(host, "127.0.0.1", 7000)
    for pid, port in ((host, 5432), (far, 5432), (web, 7000)):
        with pytest.raises(ConnectionRefusedError):
            site.connect(pid, "127.0.0.1", port)
    site.add_uplink()
    server = site.listen(host, "10.9.0.1", 7001, TCP)
    exchange(site.connect(db, "10.9.0.1", 7001), server)


@pytest.mark.parametrize("order", [(ROUTER, STUB, ROUTER), (STUB, ROUTER)])
def test_dns_follows_the_name_server_of_the_host(site, order):
    site.follow_name_servers(lambda: pid_of(site.start(MEMBER), "web"), order)


def test_connector_stays_root_after_the_users_have_changed(site):
    other = "[daemon:worker]\ncommand = sleep 1000\n"
    client = site.start(f"master-as-root = true\nuid = 65534\n{MEMBER}publish = 8080:80\n{other}")
    server = site.listen(pid_of(client, "web"), "", 80)
    users = shutil.copy("/etc/passwd", site.directory)
    inside = ("nsenter", "--mount", f"--target={site.master.pid}")
    subprocess.run([*inside, "mount", "--bind", users, "/etc/passwd"], check=True)
    client.restart("net-shop", wait=True)
    exchange(site.connect(site.host.pid, "127.0.0.1", 8080), server)


def test_namespace_outlives_everything_but_the_master(site):
    text = f"{MEMBER}publish = 8080:80\n"
    client = site.start(text)
    web, pasta = pid_of(client, "web"), pid_of(client, "net-shop")
    namespace, server = os.readlink(f"/proc/{web}/ns/net"), site.listen(web, "", 80)
    send(pasta, signal.SIGKILL)
    wait_gone(pasta)
    client.wait("net-shop")
    client.restart("net-shop", wait=True)
    client.reexec()
    site.write(text.replace("8080", "8081"))
    client.apply(wait=True)
    exchange(site.connect(site.host.pid, "127.0.0.1", 8081), server)
    site.resolv_conf.write_text("nameserver 10.9.0.53\n")
    wait_until(lambda: "10.9.0.53" in Path(f"/proc/{web}/root/etc/resolv.conf").read_text())
    assert pid_of(client, "web") == web
    client.restart("web", wait=True)
    assert os.readlink(f"/proc/{pid_of(client, 'web')}/ns/net") == namespace

    pids = [each.pid for each in client.status().values()]
    site.master.kill()
    for pid in pids:
        wait_gone(pid)
    site.listen(site.host.pid, "127.0.0.2", 8081)
    assert site.host.links() == {"lo"}
    site.start(text)
    assert site.master.stop() == 0
    assert not [*(site.directory / "run").glob("*resolv*")]


@pytest.mark.slow
def test_member_has_its_route_from_the_start_even_if_pasta_is_slow(site, tmp_path, monkeypatch):
    # On a host without /run/user, pasta gets an empty /tmp; see `locate_namespace`.
    directory = site.stack.enter_context(TemporaryDirectory(dir="/var/tmp"))
    wrapper = Path(directory, "pasta")
    wrapper.write_text(f'#!/bin/sh\n/bin/sleep 0.3; exec {shutil.which("pasta")} "$@"\n')
    wrapper.chmod(0o755)
    monkeypatch.setenv("PATH", directory, prepend=":")
    site.add_uplink()
    site.start(MEMBER.replace("sleep", "cat /proc/net/route >{T}/routes; exec sleep"))
    wait_text(tmp_path / "routes", "tap0")


@pytest.mark.slow
def test_no_member_starts_while_a_port_is_busy(site):
    holder = site.listen(site.host.pid, "127.0.0.1", 8080)
    client = site.start(f"{MEMBER}publish = 8080:80\n")
    assert pid_of(client, "web") is None
    assert "8080" in site.run("check", site.directory / "test.ini").stdout
    holder.close()
    site.master.wait_started("web")
    assert "8080" not in site.run("check", site.directory / "test.ini").stdout


@pytest.mark.slow
def test_apply_of_a_corrected_port_waits_for_the_members_that_it_unblocks(site):
    site.listen(site.host.pid, "127.0.0.1", 8080)
    slow = MEMBER.replace("sleep", "sleep 0.5; touch {T}/up; exec sleep") + "ready = file:{T}/up\n"
    db, tool = (MEMBER.replace("web", name) for name in ("db", "tool"))
    others = f"{db}requires = web\n{tool}requires = mount:/missing\n"
    client = site.start(f"{others}{slow}publish = 8080:80\n")
    site.write(f"{others}{slow}publish = 8081:80\n")
    client.apply(wait=True, timeout=DEADLINE)
    assert [name for name, each in client.status().items() if not each.ready] == ["tool"]


@pytest.mark.slow
def test_failed_release_gets_its_port_back_or_is_reported(site):
    keys = "auto_revert = true\nmin_uptime = 100ms\n"
    old = f"{SERVER}80\nready = tcp:80\nnetwork = shop\n{keys}publish = 8080:80\n"
    bad = old.replace("busybox", "false").replace(":80\n", ":81\n")
    db = MEMBER.replace("web", "db")
    client = site.start(old + db)
    site.write(bad + db)
    with pytest.raises(ClientError) as failure:
        client.apply(wait=True, timeout=DEADLINE)
    assert failure.value.answer["failed"] == "web"
    assert failure.value.answer["result"]["old"] == ["web"]
    assert "publish" not in failure.value.answer["outlook"]
    assert "nameserver" in site.get(8080)
    site.write(f"{bad}{db}publish = 5432:5432/udp\n")
    with pytest.raises(ClientError) as failure:
        client.apply(wait=True, timeout=DEADLINE)
    assert "publish" in failure.value.answer["outlook"]


@pytest.mark.parametrize(("kind", "suffix"), [(TCP, ""), (UDP, "/udp")])
def test_apply_refuses_a_port_that_stays_in_use(site, kind, suffix):
    site.listen(site.host.pid, "0.0.0.0", 8081, kind)
    other = SERVER.replace("web", "other") + "127.0.0.1:8082\nready = tcp:8082\n"
    client = site.start(f"{other}{MEMBER}publish = 8080:80\n")
    before = pid_of(client, "net-shop")
    site.open(site.host.pid, "", TCP).bind(("", 8083))
    for port in (f"8081:8081{suffix}", "8082:80", "8083:80"):
        site.write(f"{other}{MEMBER}publish = {port}\n")
        with pytest.raises(ClientError, match=port[:4]):
            client.apply()
    assert pid_of(client, "net-shop") == before


@pytest.mark.slow
def test_port_moves_between_the_host_and_a_network(site):
    on_host = f"{SERVER}127.0.0.1:8080\n"
    private = f"{SERVER}80\nready = tcp:80\nnetwork = shop\npublish = 8080:80\n"
    client = site.start(on_host)
    retry(lambda: site.get(8080), subprocess.CalledProcessError)
    for text in (private, f"{MEMBER}listen = 127.0.0.1:8080\nready = tcp:8080\n", private, on_host):
        site.write(text)
        client.apply(wait=True, timeout=DEADLINE)
        if "listen" not in text:
            assert "nameserver" in retry(lambda: site.get(8080), subprocess.CalledProcessError)
    assert not site.master.has_event("DaemonDied")
    wait_file(site.directory / "run/test.resolv.conf", gone=True)


@pytest.mark.parametrize("key", ["publish = 8080:80", "listen = 0.0.0.0:8080"])
def test_port_moves_although_its_old_socket_has_a_copy(site, key):
    """Each worker of the master has such a copy, until it gets its first turn on a CPU."""
    client = site.start(f"{MEMBER}listen = 127.0.0.1:8080\nready = tcp:8080\n")
    client.wait("web", timeout=DEADLINE)
    pidfd = native.pidfd_open(pid_of(client, "web"))
    site.stack.callback(os.close, pidfd)
    site.stack.callback(os.close, native.lib.lowsuper_pidfd_getfd(pidfd, 3))
    site.listen(pid_of(client, "web"), "", 80)  # or else the forwarder would reset the client
    site.write(f"{MEMBER}{key}\n")
    client.apply(wait=True, timeout=DEADLINE)
    site.connect(site.host.pid, "127.0.0.1", 8080)


@pytest.mark.slow
def test_image_knows_its_peers_and_can_notify(site):
    require("systemd-notify")
    build_image(site.directory / "i.tar", "systemd-notify")
    image = "image = oci-archive:{T}/i.tar\nready = notify\nnotify_access = all\n"
    image += "reload_command = systemd-notify --status=reloaded\n"
    text = MEMBER.replace("sleep", "systemd-notify --ready; exec sleep") + image
    client = site.start(text)
    client.wait("web", timeout=DEADLINE)
    client.reload("web")
    web = pid_of(client, "web")
    site.write(text + MEMBER.replace("web", "db"))
    client.apply(wait=True)
    hosts = client.exec("web", ["cat", "/etc/hosts"]).stdout.splitlines()
    assert hosts[0] == "127.0.0.1 localhost"
    assert hosts.index("127.0.0.1 db") < hosts.index("127.0.0.1 web")  # and thus the host's entries
    assert pid_of(client, "web") == web


def test_connector_does_not_keep_a_finished_master_running(site):
    path = site.write(f"exit-when-done = true\n{MEMBER}type = oneshot\n".replace("1000", "0"))
    assert site.masters.launch(str(path), prefix=site.prefix).wait() == 0


def test_run_publishes_on_its_own_address(site):
    keys = "ready = tcp:80\nnetwork = shop\npublish = %(run-address):5432:80\n"
    path = site.write(f"run-env = URL=http://%(run-address):5432/resolv.conf\n{SERVER}80\n{keys}")
    site.listen(site.host.pid, "127.0.0.1", 5432)
    result = site.run("run", path, "--", "sh", "-c", "busybox wget -Yoff -qO- $URL")
    assert "nameserver" in result.stdout
