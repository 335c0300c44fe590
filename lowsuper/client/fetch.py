"""Copy a file or directory of a launch to a temporary directory; see `Launched.fetch`.

The files travel in a tar archive, which may come from another machine and is not trusted.
"""

from __future__ import annotations

import atexit
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from contextlib import suppress
from errno import ENOENT
from pathlib import Path, PurePosixPath
lazy from typing import IO

from lowsuper.client import pack
from lowsuper.client.connection import ClientError
from lowsuper.core.base.errors import KernelError
from lowsuper.linux import rootless
from lowsuper.linux.paths.safepath import canonical_path
from lowsuper.linux.removal import remove_tree


class MissingFileError(ClientError, FileNotFoundError):
    """The file to fetch does not exist."""


def fetch(python: list[str], source: str, name: str) -> Path:
    """Return a copy of an absolute path.

    Args:
        python: The command that runs Python where the path is valid.
        name: The path as the user wrote it.

    Raises:
        ClientError: The path cannot be read.
    """
    # Only another machine needs the program's text, which an installation of bytecode lacks.
    is_local = python == [sys.executable]
    program = [pack.__file__] if is_local else ["-c", Path(pack.__file__).read_text("utf-8")]
    with tempfile.TemporaryFile() as archive:

        def run() -> subprocess.CompletedProcess[bytes]:
            archive.seek(0)
            archive.truncate()
            return subprocess.run(
                [*python, "-I", "-S", *program, source],
                stdin=subprocess.DEVNULL,
                stdout=archive,
                stderr=subprocess.PIPE,
                check=False,
            )

        done = run()
        if done.returncode == os.EX_NOPERM and is_local and os.geteuid():
            with suppress(KernelError):  # no namespace, and so no files of an image's users
                done = rootless.call_once(run)
        if done.returncode == os.EX_NOINPUT:
            raise MissingFileError("failed", f"cannot fetch {name}: {os.strerror(ENOENT)}")
        if done.returncode:
            reason = done.stderr.decode("utf-8", "replace").strip()
            raise ClientError("failed", f"cannot fetch {name}: {reason}")
        archive.seek(0)
        target = _create_directory() / (os.path.basename(os.path.normpath(source)) or "root")
        try:
            unpack(archive, target)
        except (OSError, tarfile.TarError) as error:
            raise ClientError("failed", f"cannot fetch {name}: {error}") from None
    if not target.exists():
        raise ClientError("failed", f"cannot fetch {name}: not a regular file or directory")
    return target


def _create_directory() -> Path:
    """Return a new directory among those of pytest, or else one that lasts until the exit."""
    plugin = sys.modules.get("lowsuper.pytest_plugin")
    directory: Path | None = plugin.create_directory("fetched") if plugin else None
    if directory is None:
        directory = Path(tempfile.mkdtemp(prefix="lowsuper-fetched-"))
        atexit.register(remove_tree, directory, ignore_errors=True)
    return directory


def unpack(file: IO[bytes], target: Path) -> None:
    """Create `target` from the archive's member `top`, without owners and special files.

    Symbolic links are created last, so that nothing is written through one. Those that lead out of
    the copy are dropped, since they would show the files of the wrong machine.

    Raises:
        TarError: The archive is invalid, or has a member outside `top`.
    """
    links: dict[Path, str] = {}
    with tarfile.open(fileobj=file, mode="r:") as archive:
        for member in archive:
            path = _locate(member.name, target)
            (path if member.isdir() else path.parent).mkdir(parents=True, exist_ok=True)
            if member.issym():
                links[path] = member.linkname
            elif member.islnk():
                path.hardlink_to(_locate(member.linkname, target))
            elif member.isfile() and (source := archive.extractfile(member)):
                with path.open("ab") as copy:  # a large file has several members
                    shutil.copyfileobj(source, copy)
                path.chmod(member.mode & 0o755 | 0o600)
    for path, text in links.items():
        path.symlink_to(text)  # its parents exist as directories, so none of them is a link
    inside = Path(canonical_path(str(target.parent)), target.name)
    for path in [x for x in links if not Path(canonical_path(str(x))).is_relative_to(inside)]:
        path.unlink()


def _locate(name: str, target: Path) -> Path:
    parts = PurePosixPath(name).parts
    if parts[:1] != (pack.TOP,) or ".." in parts:
        raise tarfile.TarError(f"the archive has the invalid member {name!r}")
    return target.joinpath(*parts[1:])
