"""Test the VM harness: booting, reporting results and timeouts."""

from __future__ import annotations

import pytest
from machine import on_demand

pytestmark = on_demand  # every other test of machines needs the same


def test_guest_gets_files_and_modules_runs_a_master_and_powers_off(boot):
    files = {"/etc/given": "a text", "/srv/run": "#!/bin/sh\n"}
    guest = boot("smoke.py", "one", "two words", files=files, modules=["softdog"])
    assert guest.wait("arguments") == {"arguments": ["one", "two words"]}
    assert guest.wait("given") == {
        "given": "a text",
        "watchdog": "Software Watchdog",
        "mode": 0o111,
    }
    assert guest.command("query-status")["running"] is True
    guest.send(question="how is it?")
    results = guest.finish()
    assert results["heard"] == {"question": "how is it?"}
    assert results["code"] == 0
    assert "memory" in results["controllers"]
    assert results["interfaces"] == ["lo"]
    guest.wait_off()


def test_silent_guest_times_out_and_script_failure_is_reported(boot):
    guest = boot("import inside, sys\ninside.receive()\nsys.exit('no good')\n")
    guest.wait("booted")
    with pytest.raises(AssertionError, match="too slow"):
        guest.wait("anything", 0.2)
    guest.send(end="now")
    with pytest.raises(AssertionError, match=r"(?s)ended with 1:.*no good"):
        guest.finish()
