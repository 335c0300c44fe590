"""Build each kind of bundle once for all tests."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from once import find_shared, make_once
from target import HOST

from tests.support.masters import ROOT, need


def make_environ() -> dict[str, str]:
    """Give bundle.sh the packages of the tests."""
    return {**os.environ, "LOWSUPER_VENV": sys.prefix}


def build_bundle(tmp_path_factory, architecture: str = HOST.name, *options: str) -> Path:
    """Run bundle.sh, and return its output directory."""
    need(Path("/etc/debian_version").exists(), "Debian")
    command = ["sh", ROOT / "vagrant/bundle.sh", "--arch", architecture, *options]
    return make_once(
        find_shared(tmp_path_factory) / "".join(("bundle-", architecture, *options)),
        lambda path: subprocess.run([*command, path], env=make_environ(), check=True),
    )
