"""The `doctor` check for a program that lowsuper's own hooks run."""

from __future__ import annotations

import os

from lowsuper.check.conditions import START_PHASES, StartConditions
from lowsuper.check.doctor.kernel_features import MISSING, OK, ReportRow
from lowsuper.check.file_tree import FileTree, UnusableError
from lowsuper.check.jail import find_inner_conditions
from lowsuper.check.programs import Launcher
from lowsuper.core.spec.model import find_hooks
from lowsuper.process.plan import build_environment
lazy from lowsuper.core.spec.model import MasterSpec

MOUNTPOINT = "program mountpoint"


def check_mountpoint(spec: MasterSpec, directory: str) -> ReportRow:
    """Look for mountpoint(1) with the root and the PATH of a master started in `directory`."""
    conditions = _find_conditions(spec, directory)
    if conditions is None:
        return ReportRow(MOUNTPOINT, OK, "not tested: the jail's files are unknown")
    launcher = Launcher(conditions.files, conditions.directory, None, conditions.environment)
    try:
        launcher.check("mountpoint", by_shell=True)
    except OSError as error:
        return ReportRow(MOUNTPOINT, OK, f"not tested: {error.strerror}")
    except UnusableError as error:
        effect = "wait-for-mountpoint times out, and no daemon starts"
        place = " in the jail" if spec.jail and spec.jail.has_separate_root else ""
        return ReportRow(MOUNTPOINT, MISSING, error.reason, effect, f"install util-linux{place}")
    return ReportRow(MOUNTPOINT, OK, "found in PATH")


def _find_conditions(spec: MasterSpec, directory: str) -> StartConditions | None:
    if spec.jail is not None:
        return find_inner_conditions(spec, directory)
    environment = build_environment(os.environ, spec.env)
    hooks = find_hooks(spec, *START_PHASES)
    return StartConditions(spec, FileTree(), directory, environment, hooks)
