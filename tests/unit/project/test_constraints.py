"""tests/constraints.txt agrees with pyproject.toml."""

# The pins keep a new release of a tool from failing an unchanged commit.

from __future__ import annotations

import tomllib
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

ROOT = Path(__file__).resolve().parents[3]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PROJECT = PYPROJECT["project"]


def read_pins() -> dict[str, str]:
    """Return the pinned version of each package."""
    lines = (ROOT / "tests/constraints.txt").read_text().splitlines()
    pins = [Requirement(line) for line in lines if line and not line.startswith("#")]
    return {canonicalize_name(pin.name): str(pin.specifier).removeprefix("==") for pin in pins}


def test_every_requirement_is_pinned_within_its_range():
    pins = read_pins()
    texts = PYPROJECT["build-system"]["requires"] + PROJECT["dependencies"]
    for extra in PROJECT["optional-dependencies"].values():
        texts += extra
    for requirement in map(Requirement, texts):
        name = canonicalize_name(requirement.name)
        if name != PROJECT["name"]:
            assert name in pins, f"add {name} to tests/constraints.txt"
            assert pins[name] in requirement.specifier, name
