"""Command lines that users bring from Compose get advice that works."""

from __future__ import annotations

import re

import pytest

from tests.support.masters import needs_root

pytestmark = needs_root


@pytest.mark.slow
def test_background_start_and_its_end_get_working_advice(host):
    option = re.search("as in (.*)", host.output("cd a; lowsuper run -d", 78))[1]
    host.output(f"lowsuper run {option} && lowsuper wait web")
    command = re.search(r"did you mean (\w+)", host.output("lowsuper down", 2))[1]
    host.output(f"lowsuper {command}")
    host.output("lowsuper status", 4)


def test_compose_commands_get_a_remedy(host):
    assert "replicas" in host.output("cd a; lowsuper scale web=2", 2)
    assert "lowsuper exec" in host.output("lowsuper run web sh", 78)
    assert "exec:" in host.output("echo 'ready = tcp:$PORT' >>lowsuper.ini; lowsuper check", 78)
