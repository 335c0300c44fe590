"""Conversion between records and JSON values that another release can read.

A stored or public record declares its `wire_name`, and lists in `wire_fields` a pair of Python name
and wire name for each field where the two differ. Wire names never change. Fields that have their
default value are omitted, so a release can add fields with defaults but must not change a default.
tests/unit/project/wire_format.json is the snapshot of the names and defaults.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record
from lowsuper.core.spec.values import Secret

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from types import ModuleType
    from typing import Any

    Value = Record | Secret | tuple["Value", ...] | frozenset["Value"] | str | int | bool | None
    Plain = dict[str, "Plain"] | list["Plain"] | str | int | bool | None
    Classes = Mapping[str, type[Record]]

CLASS = "class"  # no field can have this name
_SECRET = "Secret"  # noqa: S105  # a wire name
_SET = "Set"
_field_names: dict[type[Record], dict[str, str]] = {}


class IncompatibleStateError(ValueError):
    """Serialized data cannot be decoded by this release."""


def find_classes(modules: Iterable[ModuleType]) -> Classes:
    """Return the serializable record classes of these modules, keyed by wire name."""
    return {
        member.wire_name: member
        for module in modules
        for member in vars(module).values()
        if isinstance(member, type) and issubclass(member, Record) and hasattr(member, "wire_name")
    }


def field_names(record_type: type[Record]) -> Mapping[str, str]:
    """Map the wire name of each field to its Python name, in declaration order."""
    if record_type not in _field_names:
        renamed = dict(getattr(record_type, "wire_fields", ()))
        names = record_type.__match_args__
        _field_names[record_type] = {renamed.get(name, name): name for name in names}
    return _field_names[record_type]


def to_plain(value: Value) -> Plain:
    """Convert a record, tuple, set or scalar to a JSON-compatible value."""
    if isinstance(value, Record):
        defaults = type(value).field_defaults
        fields: dict[str, Plain] = {CLASS: value.wire_name}
        for key, name in field_names(type(value)).items():
            part = getattr(value, name)
            if name not in defaults or defaults[name] != part:
                fields[key] = to_plain(part)
        return fields
    if isinstance(value, Secret):
        return {CLASS: _SECRET, "text": value.text}
    if isinstance(value, tuple):
        return [to_plain(part) for part in value]
    if isinstance(value, frozenset):
        return {CLASS: _SET, "items": [to_plain(part) for part in sorted(value, key=repr)]}
    if value is None or isinstance(value, str | int):
        return value
    raise TypeError(f"cannot serialize {type(value).__name__}")


def from_plain(plain: Plain, classes: Classes) -> Any:  # noqa: ANN401  # depends on the data
    """Decode the result of `to_plain`, which may come from another release.

    Raises:
        IncompatibleStateError: A record type or field does not match `classes`.
    """
    if isinstance(plain, list):
        return tuple([from_plain(part, classes) for part in plain])
    if not isinstance(plain, dict):
        return plain
    name = plain.get(CLASS)
    if name == _SECRET:
        return Secret(str(plain["text"]))
    if name == _SET:
        return frozenset(from_plain(plain["items"], classes))
    record_type = classes.get(name) if isinstance(name, str) else None
    if record_type is None:
        raise IncompatibleStateError(f"unknown record type {name}")
    fields = {field: from_plain(part, classes) for field, part in plain.items() if field != CLASS}
    names = field_names(record_type)
    unknown = fields.keys() - names.keys()
    if unknown:
        raise IncompatibleStateError(f"unknown field {min(unknown)} in {name}")
    try:
        return record_type(**{names[key]: value for key, value in fields.items()})
    except TypeError as error:  # this release added a field without a default
        raise IncompatibleStateError(str(error)) from None
