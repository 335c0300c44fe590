"""Compare the configuration files with the versions from which a configuration was read."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
lazy from glob import glob

from lowsuper.core.base.wildcards import has_pattern
from lowsuper.linux.local_files import LocalFiles
from lowsuper.master.config_loader import find_checksum
lazy from lowsuper.core.spec.model import MasterSpec


def has_same_files(spec: MasterSpec) -> bool:
    """Return whether the files are known to be those from which a configuration was read."""
    if not spec.checksums or list_created(_list_absent(spec)):
        return False
    return read_local_checksums(spec.files) == list(spec.checksums)


def list_changed(spec: MasterSpec) -> list[str]:
    """Return the files that were edited or created. This can wait for a file server."""
    pairs = zip(spec.files, spec.checksums, strict=False)
    edited = [path for path, checksum in pairs if find_checksum(path) not in (checksum, -1)]
    return edited + list_created(_list_absent(spec))


def read_local_checksums(paths: Collection[str]) -> list[int] | None:
    """Return the checksums of some files, or None if one is missing or on a file server."""
    try:
        with closing(LocalFiles()) as files:  # the master must not wait for a file server
            are_local = all(files.stat(path) for path in paths)
    except OSError:
        return None
    return [find_checksum(path) for path in paths] if are_local else None


def _list_absent(spec: MasterSpec) -> Iterator[str]:
    """Yield the optional files that were missing, and the new matches of `for-glob`."""
    known = {*spec.glob_matches, *spec.files}
    for path in spec.absent:
        directory, name = os.path.split(path)
        if not has_pattern(name):
            yield path
        elif _is_local(directory):
            matches = (os.path.join(directory, each) for each in glob(name, root_dir=directory))
            yield from (each for each in matches if each not in known)


def _is_local(path: str) -> bool:
    with closing(LocalFiles()) as files, suppress(OSError):
        return files.stat(path) is not None
    return False


def list_created(absent: Iterable[str]) -> list[str]:
    """Return those of some files that were missing which now have more than comments.

    A file on a server counts as still missing, because an optional file must not cause a wait.
    """
    created = []
    with closing(LocalFiles()) as files:
        for path in absent:
            with suppress(OSError):
                if files.stat(path) is not None and find_checksum(path) not in (0, -1):
                    created.append(path)
    return created
