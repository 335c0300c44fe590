"""Finds in the database of dpkg which files were installed together with a unit."""

from __future__ import annotations

import glob
import os
import re

DATABASE = "/var/lib/dpkg"
_FIELD = re.compile(r"^(Package|Source|Depends): (.*)", re.MULTILINE)
_DEPENDENCY = re.compile(r"(?:^|[,|]) *([^ ,|:(]+)")
_TMPFILES = re.compile(r"lib/tmpfiles\.d/(.+\.conf)$", re.MULTILINE)


def list_tmpfiles(unit_file: str) -> set[str]:
    """Return the names of the tmpfiles.d files of a unit's package; none without dpkg.

    A program can be split into packages, so the dependencies from the same source count too.
    """
    lists = {
        os.path.basename(path).removesuffix(".list").partition(":")[0]: path
        for path in sorted(glob.glob(f"{glob.escape(DATABASE)}/info/*.list"))
    }
    line = f"/systemd/system/{unit_file}\n"
    owner = next((name for name, path in lists.items() if line in _read(path)), "")
    contents = (_read(lists[name]) for name in _list_parts(owner) if name in lists)
    # The files of the service manager itself describe the whole system.
    texts = (text for text in contents if "bin/systemd-tmpfiles\n" not in text)
    return {name for text in texts for name in _TMPFILES.findall(text)}


def _list_parts(package: str) -> list[str]:
    """Return a package, and those of its dependencies that are built from the same source."""
    if not package:
        return []
    sources = {}
    needed = []
    for entry in _read(f"{DATABASE}/status").split("\n\n"):
        fields = dict(_FIELD.findall(entry))
        name = fields.get("Package", "")
        sources[name] = fields.get("Source", name).partition(" ")[0]
        if name == package:
            needed = _DEPENDENCY.findall(fields.get("Depends", ""))
    return [package, *(name for name in needed if sources.get(name) == sources[package])]


def _read(path: str) -> str:
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            return file.read()
    except OSError:
        return ""
