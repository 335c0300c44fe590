"""`check` names the settings that need a capability which the master gives up."""

from __future__ import annotations

import pytest

from lowsuper.check.privileges import Privileges, dropped_warnings
from lowsuper.core.base.capabilities import CAPABILITIES
from lowsuper.core.spec.command import parse_command
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import NO_ORIGIN

ROOT = Privileges(0, frozenset(CAPABILITIES), 0, 0, {}, 1024)
SYS_ADMIN = (CAPABILITIES.index("sys_admin"),)


@pytest.mark.parametrize(
    ("options", "keys", "expected"),
    [
        ({"user": "web"}, {"ns_pid": True}, ["ns_pid"]),
        ({"user": "web"}, {"hostname": "a"}, ["hostname"]),
        ({"user": "web"}, {"caps": ()}, ["caps"]),
        ({"caps": ()}, {"user": "web"}, ["uid"]),
        ({"user": "web", "caps": SYS_ADMIN}, {"ns_pid": True}, []),
        ({"user": "web", "master_as_root": True}, {"ns_pid": True}, []),
        ({"group": "web"}, {"ns_pid": True}, []),
    ],
)
def test_setting_needs_what_the_master_gives_up(options, keys, expected):
    daemon = DaemonSpec("a", parse_command("true"), NO_ORIGIN, **keys)
    spec = MasterSpec("a", daemons=(daemon,), **options)
    assert [each.origin.key for each in dropped_warnings(spec, ROOT)] == expected
