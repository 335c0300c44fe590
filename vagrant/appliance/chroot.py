"""Run an image's own Python inside the image, at build time."""

from __future__ import annotations

import subprocess
lazy from pathlib import Path

from image import SITE, BuildError, list_libraries
from target import PACKAGE, SEARCH_PATH
lazy from image import Archive
lazy from target import Target

from lowsuper.core.base.errors import EXIT_CONFIG

# Arguments: TREE, the emulator's files, "--", COMMAND. The mounts are private to the command.
ENTER = """
tree=$1
shift
mount -t proc proc "$tree/proc"
mount -t tmpfs -o mode=755 run "$tree/run"
mount -t tmpfs -o mode=755 dev "$tree/dev"
cp -a /dev/null /dev/urandom "$tree/dev"
while [ "$1" != -- ]; do
  cp "$1" "$tree/run"
  shift
done
shift
exec env -i "$(command -v chroot)" "$tree" "$@"
"""

# `boot --plan` requires the environment of PID 1 in its exact order, which QEMU does not preserve.
PROLOGUE = f"""
import os, sys
sys.path.insert(0, {SITE!r})
locale = dict(os.environ)  # Python sets LC_CTYPE
os.environ.clear()
os.environ.update(HOME="/", TERM="linux", **locale)
"""


class InvalidConfigError(BuildError):
    """The configuration is invalid in the image. The message has one line per problem."""


class Chroot:
    """An unpacked copy of an archive, updated before each command."""

    def __init__(self, archive: Archive, target: Target, tree: Path) -> None:
        """Use the empty directory `tree`."""
        self._archive, self._tree = archive, tree
        self._files: list[Path] = []
        self._emulator: tuple[str, ...] = ()
        if target.emulator is not None:
            # Running the emulator explicitly avoids registering it with binfmt_misc on the host.
            self._files = [target.emulator, *list_libraries([target.emulator])]
            linker = [f"/run/{path.name}" for path in self._files if path.name.startswith("ld-")]
            self._emulator = (
                *((*linker, "--library-path", "/run") if linker else ()),
                *(f"/run/{target.emulator.name}", "-cpu", target.architecture.cpu),
            )

    def run_python(self, source: str, *arguments: str, **environ: str) -> str:
        """Run Python source code with additional environment variables; return its stdout.

        Raises:
            InvalidConfigError: it exited with EXIT_CONFIG and printed nothing to stdout.
            BuildError: it failed for another reason.
        """
        self._archive.extract(self._tree)
        command: tuple[str | Path, ...] = (
            *("setpriv", "--bounding-set=-sys_boot", "--inh-caps=-sys_boot"),
            *("unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"),
            # `lowsuper check` reports a machine's problems as errors only under lowsuper-init.
            PACKAGE / "lowsuper-init",
            *("--", "sh", "-euc", ENTER, "sh", str(self._tree)),
            *self._files,
            *("--", *self._emulator, "/usr/bin/python3", "-BIS", "-", *arguments),
        )
        result = subprocess.run(
            command,
            input=f"{PROLOGUE}os.environ.update({environ!r}); exec({source!r})",
            env={"PATH": SEARCH_PATH},
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode == EXIT_CONFIG and not result.stdout:
            raise InvalidConfigError(result.stderr.strip())
        if result.returncode not in (0, EXIT_CONFIG):
            raise BuildError(f"{' '.join(arguments)}: failed in the image: {result.stderr.strip()}")
        return result.stdout
