"""Load YAML with PyYAML, keeping every scalar as a string with its source location.

Implicit typing is bypassed because `1.50`, `010` and `yes` must reach the daemon as written.
"""

from __future__ import annotations

lazy import yaml

from lowsuper.config.read.formats import FormatError, compose_yaml
from lowsuper.convert.model import ConvertError

type Value = str | list[Value] | dict[str, Value] | None

MAX_BYTES = 1 << 18
"""Maximum input size. PyYAML needs about one second to parse a file of this size."""
MAX_VALUES = 50_000
"""Maximum number of values after alias expansion."""
MAX_EXPANDED_SIZE = 1 << 20
"""Maximum total length of the strings after alias expansion."""
_MAX_DEPTH = 50


class Scalar(str):
    """A string from a YAML file. For a mapping key, `tag` is the tag of its value."""

    __slots__ = ("line", "path", "tag")
    path: str
    line: int
    tag: str

    def derive(self, text: str) -> Scalar:
        """Return another string with the same location."""
        result = Scalar(text)
        result.path, result.line, result.tag = self.path, self.line, self.tag
        return result


class Loader:
    """Loads YAML documents. The size limits apply to all of them together."""

    def __init__(self) -> None:
        self._input_size = self._expanded_size = self._value_count = 0
        self._path = ""

    def load(self, text: str, path: str) -> Value:
        """Parse a YAML document into strings, lists and dictionaries.

        Raises:
            ConvertError: PyYAML is not installed, or the document is too large or invalid.
        """
        self._path = path
        self._input_size += len(text)
        if self._input_size > MAX_BYTES:
            raise ConvertError(f"input is larger than {MAX_BYTES >> 10} KiB")
        if text.count(",") + text.count("- ") > MAX_VALUES:
            raise ConvertError(f"document has more than {MAX_VALUES} values")
        try:
            node = compose_yaml(text)
        except FormatError as error:
            location = f"line {error.line}: " if error.line else ""
            advice = f"; {error.advice}" if error.advice else ""
            raise ConvertError(location + " ".join(error.reason.split()) + advice) from None
        return None if node is None else self._build(node, 0)

    def count_expansion(self, size: int) -> None:
        """Count text towards `MAX_EXPANDED_SIZE`, raising ConvertError beyond it."""
        self._expanded_size += size
        if self._expanded_size > MAX_EXPANDED_SIZE:
            raise ConvertError(f"document expands to more than {MAX_EXPANDED_SIZE >> 20} MiB")

    def _build(self, node: yaml.Node, depth: int) -> Value:
        """Return the value of a node; each use of an alias counts towards the limits."""
        self._value_count += 1
        if self._value_count > MAX_VALUES or depth > _MAX_DEPTH:
            raise ConvertError(
                f"document has more than {MAX_VALUES} values or is nested too deeply"
            )
        if isinstance(node, yaml.ScalarNode):
            return None if node.tag == "tag:yaml.org,2002:null" else self._build_scalar(node)
        if isinstance(node, yaml.SequenceNode):
            return [self._build(child, depth + 1) for child in node.value]
        merged: dict[str, Value] = {}
        explicit: dict[str, Value] = {}
        for key, value in node.value:
            built = self._build(value, depth + 1)
            line = key.start_mark.line + 1
            if key.tag == "tag:yaml.org,2002:merge":
                for mapping in built if isinstance(built, list) else [built]:
                    if not isinstance(mapping, dict):
                        raise ConvertError(f"line {line}: << requires a mapping")
                    merged |= {name: item for name, item in mapping.items() if name not in merged}
                continue
            name = self._build(key, depth + 1)
            if not isinstance(name, Scalar) or name in explicit:
                raise ConvertError(f"line {line}: duplicate or non-string key {name!s:.80}")
            name.tag = value.tag
            explicit[name] = built
        return {name: item for name, item in merged.items() if name not in explicit} | explicit

    def _build_scalar(self, node: yaml.Node) -> Scalar:
        self.count_expansion(len(node.value))
        scalar = Scalar(node.value)
        scalar.path, scalar.line, scalar.tag = self._path, node.start_mark.line + 1, node.tag
        if "\0" in scalar:
            raise ConvertError(f"line {scalar.line}: a value must not contain a NUL byte")
        return scalar
