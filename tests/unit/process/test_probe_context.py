"""Where a probe looks for a daemon's files and sockets."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.model import DaemonSpec
from lowsuper.core.spec.values import ConfigOrigin
from lowsuper.process.namespaces import resolve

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
