"""Where a probe looks for a daemon's files and sockets."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.model import DaemonSpec, uses_host_network
from lowsuper.core.spec.values import ConfigOrigin, Endpoint, ListenSocket, ProbeSpec
from lowsuper.process.namespaces import locate_probe, resolve

DAEMON = DaemonSpec("web", parse_command("web"), ConfigOrigin("f", 1, "", ""))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, "/srv/up"),
        ({"namespaces": ("mount",)}, "/srv/up"),
        ({"namespaces": ("mount",), "chdir": "app"}, "/srv/app/up"),
        ({"root": "/jail", "chdir": "app"}, "/app/up"),
    ],
)
def test_relative_path_starts_in_the_working_directory(settings, expected):
    assert resolve(DAEMON.replace(**settings), "/srv", "up") == expected


@pytest.mark.parametrize(
    "settings", [{"network": "back"}, {"netns": "/run/netns/a"}, {"namespaces": ("net", "ipc")}]
)
def test_listen_socket_is_probed_in_the_network_of_the_master(settings):
    socket = ListenSocket(Endpoint("127.0.0.1:80", "tcp", "127.0.0.1", 80))
    daemon = DAEMON.replace(listen=(socket,), **settings)
    assert uses_host_network(locate_probe(daemon, ProbeSpec("http", "//127.0.0.1:80/")))
    assert locate_probe(daemon, ProbeSpec("tcp", "127.0.0.1:81")) == daemon
