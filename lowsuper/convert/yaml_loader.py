"""Load YAML with PyYAML, keeping every scalar as a string.

Implicit typing is bypassed because `1.50`, `010` and `yes` must reach the daemon as written.
"""

from __future__ import annotations

import re

from lowsuper.config.read.formats import FormatError, compose_yaml
from lowsuper.convert.model import ConvertError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import TypeAlias

    import yaml

    Value: TypeAlias = "str | list[Value] | dict[str, Value] | None"

MAX_BYTES = 1 << 18
"""Maximum input size. PyYAML needs about one second to parse a file of this size."""
MAX_VALUES = 50_000
"""Maximum number of values in a document after alias expansion."""
_MAX_DEPTH = 50


def load(text: str) -> Value:
    """Parse a YAML document into strings, lists and dictionaries.

    Raises:
        ConvertError: PyYAML is not installed, or the document is too large or invalid.
    """
    if len(text) > MAX_BYTES:
        raise ConvertError(f"file is larger than {MAX_BYTES >> 10} KiB")
    depth = 0
    for bracket in re.findall(r"[][{}]", text):
        depth += 1 if bracket in "[{" else -1
        if depth > _MAX_DEPTH:  # PyYAML is slow on deeply nested input
            raise ConvertError("nesting is too deep")
    try:
        node = compose_yaml(text)
    except FormatError as error:
        location = f"line {error.line}: " if error.line else ""
        advice = f"; {error.advice}" if error.advice else ""
        raise ConvertError(location + " ".join(error.reason.split()) + advice) from None
    return None if node is None else _ValueBuilder().build(node, 0)


class _ValueBuilder:
    """Converts YAML nodes to Python values, limiting their number and depth."""

    def __init__(self) -> None:
        self._remaining = MAX_VALUES

    def build(self, node: yaml.Node, depth: int) -> Value:
        """Return the value of a node; each use of an alias counts towards `MAX_VALUES`."""
        import yaml

        self._remaining -= 1
        if self._remaining < 0 or depth > _MAX_DEPTH:
            raise ConvertError(
                f"document has more than {MAX_VALUES} values or is nested too deeply"
            )
        if isinstance(node, yaml.ScalarNode):
            return None if node.tag == "tag:yaml.org,2002:null" else str(node.value)
        if isinstance(node, yaml.SequenceNode):
            return [self.build(child, depth + 1) for child in node.value]
        merged: dict[str, Value] = {}
        explicit: dict[str, Value] = {}
        for key, value in node.value:
            built = self.build(value, depth + 1)
            if key.tag == "tag:yaml.org,2002:merge":
                for mapping in built if isinstance(built, list) else [built]:
                    merged = {**(mapping if isinstance(mapping, dict) else {}), **merged}
                continue
            name = self.build(key, depth + 1)
            if not isinstance(name, str) or name in explicit:
                line = key.start_mark.line + 1
                raise ConvertError(f"line {line}: duplicate or non-string key {name}")
            explicit[name] = built
        return merged | explicit
