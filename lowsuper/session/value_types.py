"""The format of `session.values`. Only annotations use it: a TypedDict is slow to define."""

from __future__ import annotations

from typing import TypedDict


class RunValues(TypedDict):
    """What the command of a run was started with."""

    address: str
    directory: str
    environ: dict[str, str]
    run_env: list[str]  # the names in `environ` that `run-env` has set
    is_outdated: bool  # the master has since loaded a configuration with other variables
