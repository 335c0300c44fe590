"""A replaceable lowsuper launcher script for `lowsuper reexec` tests."""

from __future__ import annotations

import sys

BEGIN = "import sys, lowsuper\nfrom lowsuper.cli import main\n"
RUN = "sys.exit(main())\n"
"""Runs the unmodified lowsuper when appended to BEGIN."""


def install(directory, text=BEGIN + RUN):
    """Atomically create or replace the script `installed` in a directory."""
    new = directory / "installed.new"
    new.write_text(f"#!{sys.executable}\n{text}")
    new.chmod(0o755)
    new.rename(directory / "installed")
