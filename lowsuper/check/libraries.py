"""Warnings about optional libraries that are installed but too old."""

from __future__ import annotations

import re
from importlib import metadata

from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.core.spec.values import ConfigOrigin

MIN_ETCD3GW = "2.6"  # as in pyproject.toml


def etcd3gw_warnings(origin: ConfigOrigin) -> list[ConfigProblem]:
    """Return a warning for the option at `origin` if the installed etcd3gw is too old."""
    try:
        installed = metadata.version("etcd3gw")
    except metadata.PackageNotFoundError:
        return []
    if _numbers(installed) >= _numbers(MIN_ETCD3GW):
        return []
    reason = f"etcd3gw {installed} is too old: version {MIN_ETCD3GW} or later is required"
    return [ConfigProblem(origin, reason, advice="pip install 'lowsuper[legion]'", is_error=False)]


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
