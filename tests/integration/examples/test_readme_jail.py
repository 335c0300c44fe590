"""Follow the README's walk-through to an SSH login in a jail."""

from __future__ import annotations

import os
import re
import textwrap

import pytest

from tests.support.guides import IsolatedShell, Step
from tests.support.masters import ROOT, need, needs_root

pytestmark = [needs_root, pytest.mark.slow]

# The lines create /ns, so the shell gets its own root directory, with the host's other contents.
PRIVATE_ROOT = """
(
  set -e
  mkdir /run/root
  mount -t tmpfs -o mode=755 --make-unbindable tmpfs /run/root
  cd /run/root
  for path in /*; do
    if [ "$path" = /ns ]; then continue
    elif [ -L "$path" ]; then cp -P "$path" .
    elif [ -d "$path" ]; then mkdir ".$path"; mount --rbind "$path" ".$path"
    fi
  done
  mount --make-private .
  pivot_root . .
  umount -l .
) && cd "$HOME"
"""
# ssh ignores HOME, and would ask whether to trust the host key.
SSH = (
    "ssh() { command ssh -F none -o BatchMode=yes -o LogLevel=error -o UserKnownHostsFile=/dev/null"
    ' -o StrictHostKeyChecking=accept-new "$@" hostname; }'
)


def read_block(word):
    """Return the README's only indented block that contains a word."""
    blocks = re.findall(r"(?m)(?:^    .*\n)+", (ROOT / "README.rst").read_text(encoding="utf-8"))
    (block,) = (each for each in blocks if word in each)
    return textwrap.dedent(block)


@pytest.mark.parametrize("keys", ["", ",ns_pid=true"])
def test_walk_through_ends_in_a_login_to_the_jail(tmp_path, keys):
    for program in ("/usr/sbin/dropbear", "/usr/bin/ssh"):
        need(os.path.exists(program), program)
    (tmp_path / "vagrant").symlink_to(ROOT / "vagrant")
    (tmp_path / "jail.ini").write_text(f"{read_block('[uwsgi]').rstrip()}{keys}\n")
    commands = read_block("jail-root.sh")
    *steps, login = (line for line in commands.splitlines() if not line.startswith("apt-get "))
    with IsolatedShell(tmp_path) as shell:
        for command in (PRIVATE_ROOT, SSH, *steps):
            shell.check(Step(command, "..."))
        shell.check(Step(login, "testns"))
        shell.check(Step(re.search(r'until "(.*)"', commands)[1], "..."))
