"""`run --private-localhost` of an ordinary user."""

from __future__ import annotations

import pytest

from tests.support.hosts.images import require
from tests.support.hosts.rootless import IMAGE, UserHost
from tests.support.masters import IS_ROOT, need

pytestmark = pytest.mark.slow
RUN = "ann lowsuper run -q --private-localhost app.ini --"
WEB = (
    *("[daemon:web]", IMAGE, "network = n", "publish = 8080:80"),
    *("command = httpd -f -h /var/lib/app", "ready = http://127.0.0.1:80/seed"),
)


@pytest.fixture
def host(tmp_path):
    need(IS_ROOT, "root")
    require("pasta")
    with UserHost(tmp_path) as found:
        found.set_up()
        yield found


def test_hosts_port_and_default_socket_are_out_of_reach(host):
    host.output("busybox httpd -p 0.0.0.0:8080; mkdir /run/mysqld; touch /run/mysqld/mysqld.sock")
    host.write(*WEB)
    script = "lowsuper apply && curl -s 127.0.0.1:8080/seed; ls /run/mysqld; id -un"
    assert host.output(f"{RUN} sh -c '{script}'").endswith("seed\nann\n")


def test_hosts_other_addresses_are_out_of_reach(host):
    host.output("ip address add 10.7.0.1/32 dev lo; busybox httpd -p 0.0.0.0:8080")
    host.write(*WEB)
    connect = "nc -w 5 10.7.0.1 8080 </dev/null 2>&1"
    script = f"busybox {connect}; lowsuper exec web -- {connect}; true"
    assert host.output(f"{RUN} sh -c '{script}'").count("Network is unreachable") == 2


@pytest.mark.parametrize(
    "line",
    [
        "publish = 53:53/udp",
        "pre_start = +true",
        "mounts = %(here)/data:/var/lib/app:copy",
        "[daemon:migrate]\ncommand = true",
    ],
)
def test_whatever_could_reach_the_developers_servers_is_refused(host, line):
    host.write(*WEB, line)
    assert "with --private-localhost" in host.output(f"{RUN} true 2>&1", 78)
