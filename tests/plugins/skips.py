"""With LOWSUPER_TIER=root, turn every skip into a failure unless its reason is listed here.

`provision.sh test` sets that variable, so a missing program cannot silently disable tests.
"""

from __future__ import annotations

import os
import platform
import re
from pathlib import Path

import pytest

GIT = Path(__file__).parents[2] / ".git"

ALLOWED = [
    # Tests that another command runs, and parameters that do not apply.
    r"on demand: ",
    r"not an option of (tini|dumb-init)$",
    # Kernel features that supported hosts may lack.
    r"needs: (cgroup v2 and )?Linux \d",
    r"needs: a version 1 hierarchy of memory",
    r"needs: a memory controller",
    r"needs: CONFIG_SCHED_AUTOGROUP",
    r"needs: idmapped mounts",
    r"needs: IPv6",
    # Debian's Linux 6.1 cloud kernel has no driver for QEMU's watchdog.
    r"needs: .*kernel module i6300esb not found in 6\.1\.",
    # Kernel threads are invisible in a PID namespace.
    r"needs: kernel threads",
    # The checkout is in a directory that only root can read.
    r"needs: sources that nobody may read",
]
"""Regular expressions that match the start of a reason."""

if platform.machine() != "x86_64":
    ALLOWED.append(r"needs: .*x86[-_]64")
if platform.freedesktop_os_release()["ID"] != "debian":
    ALLOWED.append(r"needs: no kernel in ")  # the virtual machines use Debian's kernel packages
if not GIT.exists() or (GIT / "shallow").exists():
    ALLOWED.append(r"needs: a clone whose history")  # a source archive or a shallow clone


def reject_unlisted_skip(report):
    if os.environ.get("LOWSUPER_TIER") != "root":
        return report
    if report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not any(re.match(pattern, reason) for pattern in ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"{reason} (this skip is not allowed by tests/plugins/skips.py)"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return reject_unlisted_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return reject_unlisted_skip((yield))
