"""Which of a caller's variables `apply` reports as ignored."""

from __future__ import annotations

import pytest

from lowsuper.control.describe_changes import describe_variables
from lowsuper.control.permissions import ClientIdentity
from lowsuper.control.protocol import ControlRequest
from lowsuper.core.spec.fingerprints import find_ignored
from tests.support.pure.config_world import CWD, load_text

WEB = "[daemon:web]\ncommand = web"


def reload(lines, environ):
    text = f"[lowsuper]\nedition = 2\n{lines}\n"
    return load_text(text, {f"{CWD}/.env": "TAG=$RELEASE"}, environ=environ, facts={"reload": "1"})


@pytest.mark.parametrize(
    "lines",
    [
        f"{WEB} $(RELEASE:-x)",
        f"{WEB} $RELEASE",
        f"{WEB}\nenv = RELEASE=${{RELEASE:-x}}",
        f"{WEB}\nenv_expand = RELEASE",
        f"env = V=${{RELEASE:-x}}\n{WEB}",
        f"if-env = RELEASE\nendif =\n{WEB}",
        f"include-env = .env\n{WEB} $(TAG)",
    ],
)
def test_variable_is_reported_unless_the_master_has_the_same_value(lines):
    for master in ({}, {"RELEASE": "v1"}, {"RELEASE": "v2"}):
        used = dict(reload(lines, master).variables)
        expected = [] if master == {"RELEASE": "v2"} else ["RELEASE"]
        assert find_ignored(used, {"RELEASE": "v2", "OTHER": "1"}) == expected
        assert find_ignored(used, {}) == []


def test_incidental_and_configured_variables_are_not_reported():
    spec = reload(f"{WEB} $(PATH) $(HOME) $(LC_ALL:-C) $PORT\nenv = PORT=1", {})
    caller = dict.fromkeys(("PATH", "HOME", "LC_ALL", "PORT"), "x")
    assert find_ignored(dict(spec.variables), caller) == []


def test_other_users_and_older_clients_get_no_fingerprint():
    spec = reload(f"{WEB} $(SECRET) pa$sword", {"SECRET": "x"})
    request = ControlRequest("apply", variables=True)
    other = ClientIdentity(1, 54321, None)
    assert describe_variables(spec, request, other) == {"variables": {"SECRET": None}}
    assert describe_variables(spec, ControlRequest("apply"), ClientIdentity(1, 0, None)) == {}
