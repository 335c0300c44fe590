"""Test that binding the host's /dev/pts provides terminals in a jail with an empty /dev."""

from __future__ import annotations

import pytest

from tests.support.masters import needs_root
from tests.support.programs.dropbear import (  # noqa: F401  # fixtures
    DEVICES,
    connect,
    home,
    master,
    more,
    port,
    root,
)

pytestmark = [needs_root, pytest.mark.usefixtures("own_mounts")]


@pytest.fixture
def devices(root):  # noqa: F811
    """Remove the device nodes and return their directory."""
    for name in DEVICES:
        (root / "dev" / name).unlink()
    return root / "dev"


def test_login_has_a_terminal_where_the_root_has_no_devices(devices, master, connect):  # noqa: F811
    session = connect()
    session.type("tty; ls /dev")
    session.expect(r"^/dev/pts/\d+\n(?s:.*)\bptmx\b")
    assert master.stop() == 0
    # The file created for the jail is removed along with the jail.
    assert "ptmx" not in [path.name for path in devices.iterdir()]
