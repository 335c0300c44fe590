"""Convert YAML, JSON and XML configurations to the equivalent INI lines.

As in uWSGI, magic variables are expanded in the raw text first, and a list repeats its key for each
item. Values stay strings (`022` does not become 18). YAML merges and custom XML entities are not
supported.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
lazy from json import JSONDecoder
lazy from typing import Any
lazy from xml.parsers import expat

lazy import yaml

from lowsuper.config.read.blocks import END_MARKERS
from lowsuper.config.read.expand import SizeBudget
from lowsuper.config.read.ini import (
    JSON,
    SECTIONS,
    XML,
    YAML,
    ConfigLine,
    ParsedFile,
    SyntaxIssue,
    expand_all_magic,
    is_daemon_or_machine,
)

type Entry = tuple[int, str, str | None, bool]
"""A tuple of line number, key, raw value (None for null) and whether the value is missing."""
type Section = tuple[int, str, Iterator[Entry]]

_CONSTANTS = {"true": "1", "false": "0", "null": None}
_BARE_DIRECTIVES = END_MARKERS | {"else", "if-reload", "if-not-reload"}
_MAX_YAML_NODES = 250_000
_MAX_YAML_DEPTH = 200


class FormatError(ValueError):
    """A YAML, JSON or XML file cannot be parsed."""

    def __init__(self, line: int, reason: str, advice: str = "") -> None:
        super().__init__(reason)
        self.line = line
        self.reason = reason
        self.advice = advice


class _YamlSyntaxError(FormatError):
    """A YAML syntax error, which uWSGI's more lenient parser may accept."""


def parse_text(
    text: str,
    magic: dict[str, str],
    kind: str,
    selected: str = "",
    budget: SizeBudget | None = None,
) -> ParsedFile:
    """Parse a YAML, JSON or XML configuration file.

    `magic` maps each magic variable's character to its value. `selected` is the requested section
    (in XML, the `id` attribute), or "".

    Raises:
        FormatError: The file is malformed.
    """
    text, issues = expand_all_magic(text, magic)
    if kind == XML:
        return _parse_xml(text, selected, issues)
    budget = budget or SizeBudget()
    lines: list[ConfigLine] = []
    headers: list[tuple[int, str]] = []
    for position, section, entries in _PARSERS[kind](text):
        budget.charge(len(section), 0)  # YAML aliases can repeat names and entries
        headers.append((position, section))
        try:
            for number, key, value, is_empty in entries:
                budget.charge(len(key), 2)
                if value is None and key in _BARE_DIRECTIVES:
                    lines.append(ConfigLine(number, section, key, "", bare=True))
                elif value is None and section in (selected, *SECTIONS):
                    reason = "null is read as 0, as in uWSGI"
                    issues.append(SyntaxIssue(number, key, reason, "remove the option to unset it"))
                    lines.append(ConfigLine(number, section, key, "0", bare=False))
                elif value is None:
                    continue
                elif is_empty and not is_daemon_or_machine(section) and key not in _BARE_DIRECTIVES:
                    reason = "ignored because the value is missing, as in uWSGI"
                    issues.append(SyntaxIssue(number, key, reason, "set it to true or remove it"))
                else:
                    lines.append(ConfigLine(number, section, key, value, is_empty))
        except FormatError:
            # Ignore errors in sections that belong to other tools.
            if section == selected or section in SECTIONS or is_daemon_or_machine(section):
                raise
    return ParsedFile(tuple(lines), tuple(headers), tuple(issues))


# YAML.


def compose_yaml(text: str) -> Any:  # noqa: ANN401, C901  # PyYAML has no types
    """Return the root node of a YAML document, or None if the document is empty.

    Unlike loaded values, nodes keep their line numbers and the original text of scalars.

    Raises:
        FormatError: PyYAML is not installed, or the text is not valid YAML.
    """
    try:
        import yaml  # optional dependency
    except ImportError:
        advice = "install the extra lowsuper[yaml], or run apt install python3-yaml"
        if sys.prefix != sys.base_prefix:  # a virtual environment does not see Debian's package
            advice = (
                "install lowsuper again with the extra lowsuper[yaml], or run "
                f"{sys.prefix}/bin/python -m pip install PyYAML"
            )
        raise FormatError(0, "YAML needs PyYAML, which is not installed", advice) from None

    class PureLoader(yaml.SafeLoader):  # type: ignore[misc]
        def scan_flow_scalar_non_spaces(self, *args: object) -> list[str]:
            try:  # like libyaml, reject the escapes of surrogates and of codes beyond Unicode
                return ["".join(super().scan_flow_scalar_non_spaces(*args)).encode().decode()]
            except ValueError, OverflowError:
                reason = "invalid YAML: found invalid Unicode character escape code"
                raise _YamlSyntaxError(self.line + 1, reason) from None

    try:
        text.encode()
        loader = getattr(yaml, "CSafeLoader", PureLoader)
        try:
            _check_yaml_size(yaml.parse(text, Loader=loader))
        except yaml.MarkedYAMLError as first:
            # libyaml rejects some valid YAML, such as {data:} and a block that begins with a tab.
            loader = PureLoader
            try:
                _check_yaml_size(yaml.parse(text, Loader=loader))
            except yaml.MarkedYAMLError as second:
                # So does this one, such as a tab after a colon. The later error is the real one.
                raise max(first, second, key=_locate_yaml_error) from None
        return yaml.compose(text, Loader=loader)
    except FormatError:
        raise
    except UnicodeEncodeError as error:
        line = text.count("\n", 0, error.start) + 1
        raise FormatError(line, "invalid UTF-8 in YAML file", "save it as UTF-8") from None
    except yaml.MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        # The problem of a composer's error, such as "second occurrence", only ends its context.
        context = error.context if isinstance(error, yaml.composer.ComposerError) else None
        problem = context.partition(";")[0] if context else str(error.problem)
        # The text that PyYAML found and quotes may be a secret.
        head, found, text = problem.partition("found ")
        reason = head + found + text.replace('"', "'").partition(" '")[0]
        raise _YamlSyntaxError(mark.line + 1 if mark else 0, f"invalid YAML: {reason}") from None
    except (yaml.YAMLError, ValueError) as error:
        raise FormatError(0, f"invalid YAML: {error}") from None
    except RecursionError:
        raise FormatError(0, "nesting is too deep") from None


def _locate_yaml_error(error: Any) -> tuple[int, int]:  # noqa: ANN401  # PyYAML has no types
    mark = error.problem_mark or error.context_mark
    return (mark.line, mark.column) if mark else (0, 0)


def _check_yaml_size(events: Iterator[Any]) -> None:
    """Enforce the limits before any node is built; deep nesting crashes PyYAML's C composer."""
    depth = 0
    for count, event in enumerate(events):
        depth += isinstance(event, yaml.CollectionStartEvent)
        depth -= isinstance(event, yaml.CollectionEndEvent)
        if depth > _MAX_YAML_DEPTH:
            reason = f"nesting is too deep (limit: {_MAX_YAML_DEPTH})"
            raise FormatError(event.start_mark.line + 1, reason)
        if count > _MAX_YAML_NODES:
            reason = f"too many YAML nodes (limit: {_MAX_YAML_NODES})"
            raise FormatError(event.start_mark.line + 1, reason, "split the file")


def _key_text(node: Any) -> str:  # noqa: ANN401  # PyYAML has no types
    """Return the text of a mapping key without expanding the aliases of a complex key."""
    return str(node.value if node.id == "scalar" else f"({node.id})")


def _parse_yaml(text: str) -> Iterator[Section]:
    """Yield the line number, name and entries of each top-level mapping."""
    try:
        top = compose_yaml(text)
    except _YamlSyntaxError as error:
        try:
            top = compose_yaml(_normalize_yaml(text))
        except FormatError:
            raise error from None
    if top is None or top.id != "mapping":
        return
    if sum(len(node.value) for _, node in top.value if node.id == "mapping") > _MAX_YAML_NODES:
        raise FormatError(0, f"aliases expand to too many YAML nodes (limit: {_MAX_YAML_NODES})")
    for name, node in top.value:
        section = _key_text(name)
        number = name.start_mark.line + 1
        if node.id == "mapping":
            yield number, section, (each for pair in node.value for each in _read_yaml(*pair))
        elif section == "lowsuper" and node.id == "sequence" and node.value:
            raise FormatError(number, "lowsuper must be a mapping", "remove the - before each key")
        else:
            yield number, section, iter(())


def _normalize_yaml(text: str) -> str:
    """Convert uWSGI's lenient YAML dialect to standard YAML, preserving line numbers.

    uWSGI allows unquoted values that start with `%` or `@`, and extra indentation in blocks.
    """
    lines = text.split("\n")
    indent = ""
    for position, line in enumerate(lines):
        bare = line.strip()
        blanks = line[: line.find(bare)].expandtabs()
        start, separator, value = bare.partition("- " if bare.startswith("- ") else ": ")
        if not separator and not bare.endswith(":"):
            continue
        if not blanks:
            indent = ""
        elif start:
            indent = blanks = indent or blanks
        value = value.strip()
        if value[:1] in ("|", ">"):  # the lines of a block scalar could be mistaken for keys
            return text
        if value[:1] not in ("", "#", "'", '"', "[", "{", "&", "*", "!"):
            value = value.partition(" #")[0].partition("\t#")[0]
            value = "'" + value.rstrip().replace("'", "''") + "'"
        lines[position] = blanks + start + separator + value
    return "\n".join(lines)


def _read_yaml(name: Any, node: Any) -> Iterator[Entry]:  # noqa: ANN401  # PyYAML has no types
    key = _key_text(name)
    items = node.value if node.id == "sequence" else [node]
    for item in items:
        number = item.start_mark.line + 1
        if item.id != "scalar" or name.id != "scalar":
            raise FormatError(number, f"{key} must be a string or a list of strings")
        is_empty = item.tag.endswith(":null") and not item.value
        yield number, key, item.value, is_empty


# JSON.


class _JsonScanner:
    """Scans the top two levels of a JSON document, tracking line numbers."""

    def __init__(self, text: str) -> None:
        self._text = text
        self._decoder = JSONDecoder()
        self._counted = 0
        self._line = 1

    def find_line(self, offset: int) -> int:
        """Return the line number of an offset. Offsets must not decrease between calls."""
        self._line += self._text.count("\n", self._counted, offset)
        self._counted = offset
        return self._line

    def skip(self, offset: int) -> int:
        """Return the offset of the next non-whitespace character."""
        while self._text[offset : offset + 1] in (" ", "\t", "\r", "\n"):
            offset += 1
        return offset

    def read(self, offset: int) -> tuple[object, int]:
        """Decode the JSON value at an offset; return the value and its end offset."""
        try:
            return self._decoder.raw_decode(self._text, offset)
        except RecursionError:
            raise FormatError(self.find_line(offset), "nesting is too deep") from None
        except ValueError as error:
            position = getattr(error, "pos", offset)
            line = self._text.count("\n", 0, position) + 1
            raise FormatError(line, f"invalid JSON: {getattr(error, 'msg', error)}") from None

    def expect(self, offset: int, expected: str) -> int:
        """Consume one of the expected characters and return the next offset.

        Raises:
            FormatError: A different character was found.
        """
        if self._text[offset : offset + 1] not in tuple(expected):
            line = self._text.count("\n", 0, offset) + 1
            raise FormatError(line, f"invalid JSON: expected {' or '.join(expected)}")
        return offset + 1

    def walk(self, offset: int, end: str) -> Iterator[tuple[str, int]]:
        """Yield (key, offset) for each member of an object or array; array keys are ""."""
        offset = self.skip(offset + 1)
        while self._text[offset : offset + 1] != end:
            key: object = ""
            if end == "}":
                self.expect(offset, '"')
                key, offset = self.read(offset)
                offset = self.skip(self.expect(self.skip(offset), ":"))
            yield str(key), offset
            _, offset = self.read(offset)
            offset = self.skip(offset)
            if self._text[offset : offset + 1] != end:
                offset = self.skip(self.expect(offset, "," + end))
                if self._text[offset : offset + 1] == end:
                    self.expect(offset, '"')

    def read_entries(self, position: int) -> Iterator[Entry]:
        """Yield the configuration entries of the JSON object at an offset."""
        for key, offset in self.walk(position, "}"):
            is_list = self._text[offset] == "["
            for item in [each for _, each in self.walk(offset, "]")] if is_list else [offset]:
                number = self.find_line(item)
                value, end = self.read(item)
                if isinstance(value, list | dict):
                    raise FormatError(number, f"{key} must be a string or a list of strings")
                raw = self._text[item:end]
                text = value if isinstance(value, str) else _CONSTANTS.get(raw, raw)
                try:
                    f"{key}{text}".encode("utf-8", "surrogateescape")
                except UnicodeEncodeError:
                    raise FormatError(number, "invalid JSON: unpaired surrogate escape") from None
                yield number, key, text, False


# JSON's null leaves a daemon key unset, but is 0 in an option.
def _parse_json(text: str) -> Iterator[Section]:
    """Yield the line number, name and entries of each top-level JSON member."""
    scanner = _JsonScanner(text)
    start = scanner.skip(0)
    value, end = scanner.read(start)
    if scanner.skip(end) != len(text):
        raise FormatError(
            text.count("\n", 0, end) + 1, "invalid JSON: extra data after the document"
        )
    if not isinstance(value, dict):
        return
    for section, offset in scanner.walk(start, "}"):
        number = scanner.find_line(offset)
        yield number, section, scanner.read_entries(offset) if text[offset] == "{" else iter(())


_PARSERS: dict[str, Callable[[str], Iterator[Section]]] = {
    YAML: _parse_yaml,
    JSON: _parse_json,
}


# XML.


class _XmlReader:
    """Collects the options of the first matching XML section from expat events."""

    def __init__(self, selected: str) -> None:
        self._selected = selected
        self._path: list[str] = []  # stack of open elements
        self._depth = 0  # depth of the option elements; 0 outside the section
        self._is_done = False
        self._texts: list[str] = []
        self._number = 0
        self._key = ""
        self.lines: list[ConfigLine] = []
        self.headers: list[tuple[int, str]] = []
        self.error = expat.ExpatError
        self._parser = parser = expat.ParserCreate()
        parser.buffer_text = True
        parser.StartElementHandler = self._open
        parser.EndElementHandler = self._close
        parser.CharacterDataHandler = self._texts.append
        parser.EntityDeclHandler = self._reject_entity

    def read(self, text: str) -> None:
        """Parse an XML document into `lines` and `headers`.

        Raises:
            FormatError: The document declares entities, or an option has child elements.
            ExpatError: The XML is malformed.
        """
        # Restore the original bytes so that expat can apply the declared encoding.
        self._parser.Parse(text.encode("utf-8", "surrogateescape"), True)

    def _reject_entity(self, name: str, *_: object) -> None:
        line = self._parser.CurrentLineNumber
        reason = f"unsupported XML entity declaration {name}"
        raise FormatError(line, reason, "replace the entity with its text")

    def _open(self, name: str, attributes: dict[str, str]) -> None:
        self._path.append(name)
        depth = len(self._path)
        number = self._parser.CurrentLineNumber
        if self._depth and depth == self._depth:
            self._key = name
            self._number = number
        elif self._depth and self._key != "app":
            raise FormatError(
                number, f"{self._key} must contain only text", "write &lt; for a literal <"
            )
        elif not self._depth and depth < 3 and name in SECTIONS:
            section_id = attributes.get("id", self._selected)
            is_selected = not self._is_done and (not self._selected or section_id == self._selected)
            self.headers.append(
                (number, self._selected or name if is_selected else f"{name}:{section_id}")
            )
            self._depth = depth + 1 if is_selected else 0
        self._texts.clear()

    def _close(self, _name: str) -> None:
        depth = len(self._path)
        self._path.pop()
        if self._depth and depth == self._depth:
            value = "".join(self._texts).strip()
            # <app> is the only nested element in uWSGI; it mounts an application.
            key = "mount" if self._key == "app" else self._key
            self.lines.append(ConfigLine(self._number, self.headers[-1][1], key, value, not value))
        elif self._depth and depth == self._depth - 1:
            self._depth = 0
            self._is_done = True
        self._texts.clear()


def _parse_xml(text: str, selected: str, issues: list[SyntaxIssue]) -> ParsedFile:
    try:
        reader = _XmlReader(selected)
    except ImportError:
        advice = "build Python with expat, or use an INI file"
        raise FormatError(0, "XML needs pyexpat, which is not installed", advice) from None
    try:
        reader.read(text)
    except reader.error as error:
        raise FormatError(getattr(error, "lineno", 0), f"invalid XML: {error}") from None
    except FormatError:
        raise
    except (LookupError, ValueError) as error:  # Python lacks the declared encoding
        raise FormatError(1, f"invalid XML: {error}", "save the file as UTF-8") from None
    return ParsedFile(tuple(reader.lines), tuple(reader.headers), tuple(issues))
