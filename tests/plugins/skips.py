"""Account for skipped tests, so that a missing program cannot silently disable them.

With LOWSUPER_TIER=root, as in .ci/run, every skip is a failure unless its reason is listed here.
Otherwise `provision.sh test` ends with the reasons, which it takes from --skip-list.
"""

from __future__ import annotations

import os
import platform
import re
from pathlib import Path

import pytest

GIT = Path(__file__).parents[2] / ".git"

INTENDED = (r"on demand: ", r"not an option of (tini|dumb-init)$")
"""Tests that another command runs, and parameters that do not apply. No host runs these."""

ALLOWED = [
    *INTENDED,
    # Kernel features that supported hosts may lack.
    r"needs: (cgroup v2 and )?Linux \d",
    r"needs: a version 1 hierarchy of memory",
    r"needs: a memory controller",
    r"needs: CONFIG_SCHED_AUTOGROUP",
    r"needs: idmapped mounts",
    r"needs: IPv6",
    r"needs: loop devices",
    r"needs: user namespaces for ordinary users",
    # Debian's Linux 6.1 cloud kernel has no driver for QEMU's watchdog.
    r"needs: .*kernel module i6300esb not found in 6\.1\.",
    # Kernel threads are invisible in a PID namespace.
    r"needs: kernel threads",
    # The checkout is in a directory that only root can read.
    r"needs: sources that nobody may read",
]
"""Regular expressions that match the start of a reason."""


def is_debian() -> bool:
    try:
        return platform.freedesktop_os_release()["ID"] == "debian"
    except OSError:  # a root with only BusyBox has no os-release
        return False


if platform.machine() != "x86_64":
    ALLOWED.append(r"needs: .*x86[-_]64")
if not is_debian():
    ALLOWED.append(r"needs: no kernel in ")  # the virtual machines use Debian's kernel packages
if not GIT.exists() or (GIT / "shallow").exists():
    ALLOWED.append(r"needs: a clone whose history")  # a source archive or a shallow clone


def find_unlisted_reason(report, patterns) -> str | None:
    """Return why a test was skipped, unless it was not or one of the patterns matches."""
    if not report.skipped or hasattr(report, "wasxfail"):
        return None
    reason = report.longrepr[2].removeprefix("Skipped: ")
    return None if any(re.match(pattern, reason) for pattern in patterns) else reason


def reject_unlisted_skip(report):
    if os.environ.get("LOWSUPER_TIER") != "root":
        return report
    if (reason := find_unlisted_reason(report, ALLOWED)) is not None:
        report.outcome = "failed"
        report.longrepr = f"{reason} (this skip is not allowed by tests/plugins/skips.py)"
    return report


def pytest_addoption(parser):
    parser.addoption(
        "--skip-list",
        type=Path,
        metavar="FILE",
        help="append a line to FILE for each test that this host cannot run, with the reason",
    )


def pytest_terminal_summary(terminalreporter, config):
    if (path := config.getoption("skip_list")) is None or hasattr(config, "workerinput"):
        return
    reports = terminalreporter.stats.get("skipped", ())
    reasons = filter(None, (find_unlisted_reason(report, INTENDED) for report in reports))
    with path.open("a") as file:
        file.writelines(f"{reason.splitlines()[0]}\n" for reason in reasons)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return reject_unlisted_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return reject_unlisted_skip((yield))
