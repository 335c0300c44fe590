"""The manual pages build without Pygments, and a message of docutils fails the build."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.masters import ROOT, need


@pytest.mark.slow
def test_only_pages_without_messages_are_built(tmp_path):
    need(shutil.which("cmake") is not None, "cmake")
    subprocess.run(["cp", "-a", "csrc", "docs", "lowsuper", tmp_path], cwd=ROOT, check=True)
    (tmp_path / "lowsuper/_native.abi3.so").unlink()  # as in a new clone
    (tmp_path / "pygments.py").write_text("raise ImportError\n")

    def cmake(*arguments):
        env = os.environ | {"PYTHONPATH": str(tmp_path)}
        return subprocess.run(["cmake", *arguments], cwd=tmp_path, env=env, check=False).returncode

    settings = ("-DLOWSUPER_WERROR=ON", f"-DPython_EXECUTABLE={sys.executable}")
    assert cmake("-Scsrc", "-Bbuild", *settings) == 0
    assert cmake("--build", "build", "--target", "docs") == 0
    with (tmp_path / "docs/lowsuper.8.rst").open("a") as page:
        page.write("\n``unterminated\n")
    assert cmake("--build", "build", "--target", "docs") != 0
