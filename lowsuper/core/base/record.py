# ruff: noqa: ANN001, ANN002, ANN003, ANN201, ANN204, ANN206, ANN401, D102, D103  # untyped fallback
"""Immutable values with named fields.

To type checkers and `match`, a record behaves like a frozen dataclass with slots. `dataclasses` is
avoided because importing it would add substantially to the startup time. A record is a tuple of its
fields, so it is small, hashable and cheap to create. Records of different classes are never equal.

Record classes must not inherit from each other.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any, ClassVar, Self, dataclass_transform

    make_class: Callable[[str, dict[str, Any]], RecordMeta] | None
    Base: type = tuple

else:
    try:
        from lowsuper._record import Record as Base
        from lowsuper._record import make_class
    except ImportError:  # the extension is not built or does not support this Python; see record.c
        make_class = None

    def dataclass_transform(**_):
        return lambda cls: cls


@dataclass_transform(frozen_default=True, eq_default=True)
class RecordMeta(type):
    """Turn the annotations of a class body into the fields of a tuple."""

    def __new__(mcs, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> RecordMeta:
        """Create a record class; a value assigned to a field becomes its default."""
        if bases and make_class is not None:
            return make_class(name, namespace)
        fields = tuple(namespace.get("__annotations__", ()))
        defaults = {field: namespace[field] for field in fields if field in namespace}
        for index, field in enumerate(fields):
            namespace[field] = property(lambda record, index=index: record[index])  # type: ignore[misc]
        namespace["__slots__"] = ()
        namespace["__match_args__"] = fields
        namespace["_defaults"] = defaults
        return super().__new__(mcs, name, bases, namespace)

    def __instancecheck__(cls, value: object) -> bool:
        """Return whether a value is a record. Classes created in C do not subclass `Record`."""
        return type.__instancecheck__(cls if make_class is None else Base, value)

    def __subclasscheck__(cls, other: type) -> bool:
        """Return whether a class is a record class."""
        return type.__subclasscheck__(cls if make_class is None else Base, other)


if TYPE_CHECKING:

    class Record(metaclass=RecordMeta):
        """The base class for immutable values with named fields."""

        __match_args__: ClassVar[tuple[str, ...]]
        wire_name: ClassVar[str]  # stored and public records only: see `core.base.serialize`

        def replace(self, **changes: Any) -> Self:
            """Return a copy with some fields changed."""

elif make_class is not None:

    class Record(metaclass=RecordMeta):
        """The base class for immutable values with named fields, implemented in C."""

else:

    class Record(tuple, metaclass=RecordMeta):
        """The base class for immutable values with named fields, in pure Python."""

        def __new__(cls, *args, **kwargs):
            fields = cls.__match_args__
            if kwargs or len(args) != len(fields):
                args = cls._fill(args, kwargs)
            return tuple.__new__(cls, args)

        @classmethod
        def _fill(cls, args, kwargs):
            fields = cls.__match_args__
            if len(args) > len(fields):
                raise TypeError(f"{cls.__name__} takes {len(fields)} fields, not {len(args)}")
            rest = [
                kwargs.pop(field) if field in kwargs else cls._defaults[field]
                for field in fields[len(args) :]
                if field in kwargs or field in cls._defaults
            ]
            if kwargs or len(args) + len(rest) != len(fields):
                raise TypeError(f"{cls.__name__} takes exactly the fields {', '.join(fields)}")
            return (*args, *rest)

        def replace(self, **changes):
            values = dict(zip(self.__match_args__, self, strict=True))
            if not changes.keys() <= values.keys():
                raise TypeError(f"{type(self).__name__} has no such field: {sorted(changes)}")
            return type(self)(*(values | changes).values())

        def __eq__(self, other):
            return type(self) is type(other) and tuple.__eq__(self, other)

        def __ne__(self, other):
            return not self == other

        def __hash__(self):
            return hash((type(self).__name__, tuple(self)))

    Base = Record


if not TYPE_CHECKING:

    def _getnewargs(record) -> tuple:
        return tuple(record)  # pickle passes these values to __new__

    def _repr(record) -> str:
        pairs = zip(record.__match_args__, record, strict=True)
        return f"{type(record).__name__}({', '.join(f'{name}={value!r}' for name, value in pairs)})"

    Base.__repr__ = _repr
    Base.__getnewargs__ = _getnewargs
