"""Merge the files of a Compose project: `extends`, `include` and the override file."""

from __future__ import annotations

import os
from collections.abc import Callable

from lowsuper.convert.compose.yaml_loader import Loader, Scalar
from lowsuper.convert.model import ConvertError
lazy from lowsuper.convert.compose.yaml_loader import Value

type Mapping = dict[str, Value]

_DEFAULT_NAMES = ("compose.yml", "compose.yaml", "docker-compose.yml", "docker-compose.yaml")
_REPLACED = ("command", "entrypoint", "test")
"""Keys whose value replaces the inherited one instead of extending it."""


def as_list(value: Value) -> list[Value]:
    """Return a YAML list or single value as a list."""
    return value if isinstance(value, list) else [] if value is None else [value]


def as_mapping(value: Value) -> Mapping:
    """Return a YAML mapping, or a list of `NAME=value` and `NAME` entries, as a mapping."""
    if isinstance(value, dict):
        return value
    result: Mapping = {}
    for entry in as_list(value):
        if not isinstance(entry, Scalar):
            raise ConvertError("expected a mapping or a list of strings")
        name, equals, text = entry.partition("=")
        result[entry.derive(name)] = entry.derive(text) if equals else None
    return result


def _list_hosts(value: Value) -> list[Value]:
    """Return either form of `extra_hosts` as a list."""
    if not isinstance(value, dict):
        return as_list(value)
    return [
        each.derive(f"{name}={each}") if isinstance(each, Scalar) else each
        for name, addresses in value.items()
        for each in as_list(addresses)
    ]


def _list_tmpfs(value: Value) -> Value:
    return [value] if isinstance(value, str) else value  # a mapping is a volume of this name


def _as_build(value: Value) -> Value:
    return {"context": value} if isinstance(value, str) else value


_NORMALIZERS: dict[str, Callable[[Value], Value]] = {
    "environment": as_mapping,
    "depends_on": as_mapping,
    "networks": as_mapping,
    "env_file": as_list,
    "tmpfs": _list_tmpfs,
    "extra_hosts": _list_hosts,
    "build": _as_build,
}
"""For the keys that have two forms, the conversion to the form that can be merged."""


def merge(base: Value, override: Value, key: str = "") -> Value:
    """Merge an overriding value into an inherited value by the rules of Compose."""
    if key in _REPLACED and not isinstance(override, dict):
        return override
    if override is None:
        return base
    if key == "depends_on" and isinstance(override, list):  # a short entry resets the condition
        return as_mapping(base) | as_mapping(override)
    if key in _NORMALIZERS and base is not None:
        base = _NORMALIZERS[key](base)
        override = _NORMALIZERS[key](override)
    if isinstance(override, dict):
        inherited = base if isinstance(base, dict) else {}
        names = {name: name for name in override}  # equal, but with the overriding location
        result = {names.get(name, name): value for name, value in inherited.items()}
        for name, value in override.items():
            tag = getattr(name, "tag", "")
            if tag == "!reset":
                result.pop(name, None)
            elif tag == "!override" or key == "environment":
                result[name] = value
            else:
                result[name] = merge(inherited.get(name), value, name)
        return result
    if isinstance(base, list) and isinstance(override, list):
        return [*base, *override]
    return override


class ProjectReader:
    """Single-use reader of a Compose file and the files that it refers to.

    An `extends` or `include` that cannot be resolved stays in the result, to be reported.
    """

    def __init__(self, read_optional: Callable[[str], str]) -> None:
        self._read_optional = read_optional
        self._loader = Loader()
        self.documents: dict[str, Mapping] = {}  # by path; empty for a missing file
        self._services: dict[tuple[str, str], Mapping | None] = {}  # None while in progress
        self._included: set[str] = set()
        self.directories: dict[str, list[str]] = {}  # the projects of a service, innermost first

    def read(self, text: str, path: str) -> Mapping:
        """Return the merged document.

        Raises:
            ConvertError: A file is invalid or too large.
        """
        document = self._loader.load(text, path)
        if not isinstance(document, dict) or not (
            isinstance(document.get("services"), dict) or "include" in document
        ):
            raise ConvertError("invalid Compose file: no services section")
        self.documents[path] = document
        result = merge(None, self._resolve(path))
        directory, name = os.path.split(path)
        for default in _DEFAULT_NAMES if name in _DEFAULT_NAMES else ():
            override = os.path.join(directory, default.replace(".", ".override."))
            if self._load(override):
                return as_mapping(merge(result, self._resolve(override)))
        return as_mapping(result)

    def _load(self, path: str) -> Mapping:
        if path not in self.documents:
            try:
                text = self._read_optional(path)
                document = self._loader.load(text, path) if text else None
            except ConvertError as error:
                raise ConvertError(f"{path}: {error}") from None
            if not isinstance(document, dict | None):
                raise ConvertError(f"{path}: invalid Compose file: expected a mapping")
            self.documents[path] = document or {}
        return self.documents[path]

    def _resolve(self, path: str) -> Mapping:
        """Return a document with its `extends` and `include` keys applied."""
        self._included.add(path)
        document = dict(self._load(path))
        names = as_mapping(document.get("services"))
        document["services"] = {name: self._find_service(path, name) for name in names}
        included: Value = None
        unresolved = []
        for entry in as_list(document.get("include")):
            name = entry.get("path") if isinstance(entry, dict) and len(entry) == 1 else entry
            other = _resolve_path(path, name) if isinstance(name, str) else ""
            if not other or not self._load(other):
                unresolved.append(entry)
            elif other not in self._included:
                included = merge(included, self._resolve(other))
        document["include"] = unresolved
        document = as_mapping(merge(included, document)) if included else document
        for name in as_mapping(document.get("services")):
            self.directories.setdefault(name, []).append(os.path.dirname(path))
        return document

    def _find_service(self, path: str, name: str) -> Mapping:
        if (known := self._services.setdefault((path, name), None)) is not None:
            return known
        service = as_mapping(as_mapping(self._load(path)["services"])[name])
        extends = service.get("extends")
        options = extends if isinstance(extends, dict) else {"service": extends}
        base = options.get("service")
        file = options.get("file")
        other = _resolve_path(path, file) if isinstance(file, str) else path
        if isinstance(base, str) and "$" not in base and self._load(other):
            is_circular = self._services.get((other, base), service) is None
            if is_circular or base not in as_mapping(self._load(other).get("services")):
                raise ConvertError(
                    f"service {name}: cannot extend {base}: unknown service or circular reference"
                )
            inherited = self._find_service(other, base)
            self._loader.count_expansion(len(str(inherited)))
            own = {key: value for key, value in service.items() if key != "extends"}
            service = as_mapping(merge(inherited, own))
        self._services[path, name] = service
        return service


def _resolve_path(source: str, name: str) -> str:
    return os.path.normpath(os.path.join(os.path.dirname(source), name))
