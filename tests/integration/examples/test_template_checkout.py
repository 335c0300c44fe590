"""The template's Vagrantfile needs a checkout only for a box without lowsuper."""

from __future__ import annotations

import os
import re
import shutil
import subprocess

from tests.support.masters import ROOT, find_program

TEMPLATE = ROOT / "vagrant" / "project" / "Vagrantfile"
LIST_FOLDERS = """
module Vagrant
  def self.configure(_) yield self end
  def self.synced_folder(source, *) puts source end
  def self.method_missing(*) self end
end
load ARGV[0]
"""


def test_checkout_is_copied_only_if_it_exists(tmp_path):
    (tmp_path / "shop").mkdir()
    file = shutil.copy(TEMPLATE, tmp_path / "shop")
    command = [find_program("ruby"), "--disable-gems", "-e", LIST_FOLDERS, file]
    assert subprocess.check_output(command, env={}, text=True) == ".\n"
    (tmp_path / "lowsuper").mkdir()
    assert subprocess.check_output(command, env={}, text=True) == f".\n{tmp_path}/lowsuper\n"


def test_box_without_lowsuper_names_the_variable(tmp_path):
    script = re.search(r"(?s)<<~'SCRIPT'\n(.*?)SCRIPT", TEMPLATE.read_text())[1]
    command = ["/bin/sh", "-c", script.replace("/srv", str(tmp_path))]
    done = subprocess.run(command, env={"PATH": os.devnull}, capture_output=True, check=False)
    assert done.returncode == 1
    assert b"LOWSUPER" in done.stderr
