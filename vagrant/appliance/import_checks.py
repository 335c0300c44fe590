"""Check that an image has the modules that its Python programs import unconditionally."""

from __future__ import annotations

import ast
import os
import sys
from collections.abc import Iterator, Mapping, Sequence

from image import SITE, BuildError
from imports import list_imports
lazy from image import Archive


def check_script(archive: Archive, name: str) -> None:
    """Raise BuildError if a script is invalid or imports a missing module."""
    name = archive.resolve(name)
    available = _list_available(archive)
    for module, _ in _read_imports(archive, name, "__main__"):
        if (top := module.partition(".")[0]) not in available:
            raise BuildError(f"/{name}: {_describe_missing(top)}")


def check_modules(
    archive: Archive, command: Mapping[str, Sequence[str]], mount_points: Sequence[str]
) -> Iterator[str]:
    """Yield the problems of `python3 -m MODULE`, and of the modules that it imports.

    Args:
        archive: the image.
        command: an object of `requirements.describe_python`.
        mount_points: the directories whose contents are unknown.
    """
    for module in command["modules"]:
        if (top := module.partition(".")[0]) in _list_available(archive):
            yield from _follow_imports(archive, module)
        elif not any(archive.leads_to_mount(each, mount_points) for each in command["locations"]):
            yield _describe_missing(top)


def _follow_imports(archive: Archive, module: str) -> Iterator[str]:
    available = _list_available(archive)
    sources = _find_sources(archive)
    pending = [module, f"{module}.__main__"]
    for current in pending:  # the list grows
        parent = current.rpartition(".")[0]
        imports = []
        if name := sources.get(current):
            package = current if name.endswith("/__init__.py") else parent
            try:
                imports = _read_imports(archive, name, package)
            except BuildError as error:
                yield str(error)
        needed = [parent]
        for other, words in imports:
            needed += (other, *(f"{other}.{word}" for word in words))
            if (top := other.partition(".")[0]) not in available:
                available.add(top)  # report it once
                yield f"/{name}: {_describe_missing(top)}"
        pending += [each for each in dict.fromkeys(needed) if each not in pending]


def _list_available(archive: Archive) -> set[str]:
    """Return the top-level modules. A program may change sys.path, so any in the image counts."""
    names = {os.path.basename(path).partition(".")[0] for path in archive.entries}
    return {*names, *sys.builtin_module_names, "__main__"}


def _find_sources(archive: Archive) -> dict[str, str]:
    """Map the names of modules to their source files in the image."""
    sources: dict[str, str] = {}
    for path in (each for each in archive.entries if each.endswith(".py")):
        parts = path.removesuffix(".py").removesuffix("/__init__").split("/")
        # A name starts at the outermost __init__.py or, in a namespace package, anywhere above it.
        for start in range(len(parts)):
            if "/".join((*parts[:start], "__init__.py")) in archive.entries:
                break
            sources.setdefault(".".join(parts[start:]), path)
    return sources


def _read_imports(archive: Archive, name: str, package: str) -> list[tuple[str, list[str]]]:
    """Return the unconditional imports of a file; see `list_imports`."""
    entry = archive.find(name)
    try:
        tree = ast.parse(entry.data if entry else b"", name)
        imports = [node for node in tree.body if isinstance(node, ast.Import | ast.ImportFrom)]
        tree.body = [node for node in imports if not node.is_lazy]
        return list(list_imports(tree, package, deep=False))
    except (SyntaxError, ValueError, ImportError) as error:
        raise BuildError(f"/{name}: {error}") from None


def _describe_missing(module: str) -> str:
    # A package from PyPI may read its metadata, which is not in its own directory.
    return (
        f"module {module} not found; run pip install --target deps PACKAGE and use "
        f"--add deps:{SITE}, or for your own module, use --add PATH:{SITE}/{module}"
    )
