"""Parse INI files and expand uWSGI's magic variables.

As in uWSGI, magic variables are expanded before parsing. Unlike in uWSGI, a `%` at the end of a
line does not consume the newline.
"""

from __future__ import annotations

from lowsuper.core.record import Record

DAEMON_PREFIX = "daemon:"
MACHINE_SECTION = "machine"
MACHINE = "[machine]"
"""The pseudo daemon name of options in the [machine] section; not a valid real name."""
_BLANKS = " \t\r"
_COMMENT_MARKS = frozenset(";#\"'")


INI, YAML, JSON, XML = "ini", "yaml", "json", "xml"

FORMATS = {
    **dict.fromkeys(("ini", "config", "include", "inherit"), ""),
    **dict.fromkeys(("yaml", "yml"), YAML),
    **dict.fromkeys(("json", "js"), JSON),
    **dict.fromkeys(("xml", "xmlconfig"), XML),
}
"""The format loaded by each include option; "" selects it by file extension."""

_ENDINGS = {
    ".yaml": YAML,
    ".yml": YAML,
    ".json": JSON,
    ".js": JSON,
    ".xml": XML,
}


def find_format(path: str) -> str:
    """Return the configuration format for a path's extension, defaulting to INI."""
    return next((kind for ending, kind in _ENDINGS.items() if path.lower().endswith(ending)), INI)


def may_hold_comment(value: str) -> bool:
    """Return whether a value contains a comment character or a quote."""
    return not _COMMENT_MARKS.isdisjoint(value)


def is_apart(section: str) -> bool:
    """Return whether a section is [daemon:NAME] or [machine]."""
    return section.startswith(DAEMON_PREFIX) or section == MACHINE_SECTION


class Line(Record):
    """One `key = value` line of a configuration file."""

    number: int
    section: str
    key: str
    value: str
    bare: bool  # written without "="


class Oddity(Record):
    """A syntax error or warning for one line of a configuration file."""

    number: int
    text: str
    reason: str
    advice: str = ""
    is_error: bool = False


class Parsed(Record):
    """The lines, section headers and syntax issues of a configuration file."""

    lines: tuple[Line, ...]
    headers: tuple[tuple[int, str], ...]  # line and name of each section
    odd: tuple[Oddity, ...]


def hash_path(path: str) -> str:
    """Return the value of `%j`: the djb33x hash of a path, low byte first, in hexadecimal."""
    value = 5381
    for byte in path.encode("utf-8", "surrogateescape"):
        value = ((value << 5) + value ^ byte) & 0xFFFFFFFF
    return value.to_bytes(4, "little").hex().upper()


def build_magic(name: str, path: str, inode: int, section: str) -> dict[str, str]:
    """Return the file-specific magic variables, such as `%p` and `%d`.

    `name` is the path as written, `path` is absolute, and `section` is the selected section or "".
    """
    directory, _, base = path.rpartition("/")
    stem, dot, extension = base.rpartition(".")
    magic = {
        "o": name,
        "p": path,
        "s": base,
        "d": directory + "/",
        "e": extension if dot else "",
        "n": stem if dot else base,
        "c": directory.rpartition("/")[2],
        "x": section,
        "i": str(inode),
        "j": hash_path(path),
    }
    parts = [part for part in directory.split("/") if part]
    magic.update({str(digit): "" for digit in range(10)})
    magic.update({str(index): part for index, part in enumerate(parts[:10])})
    return magic


FIRST_MAGIC = "OPSDENCXIJ"
"""Magic variables for the first top-level file; lowercase refers to the current file."""
FACT_MAGIC = {
    "v": "cwd",
    "h": "hostname",
    "k": "cpus",
    "u": "uid",
    "U": "user",
    "g": "gid",
    "G": "group",
    "t": "time",
    "T": "micros",
    "V": "version",
    "b": "binary",
}
"""Magic variables that hold host information, with their `GetHostInfo` names."""


_ALWAYS = {"%": "%", "(": "%(", "[": "\033"}


def find_magic(text: str) -> set[str]:
    """Return the characters that follow a `%` anywhere in the text."""
    found = set()
    at = text.find("%")
    while at >= 0 and at + 1 < len(text):
        found.add(text[at + 1])
        at = text.find("%", at + 2)
    return found


def expand_magic(line: str, magic: dict[str, str]) -> tuple[str, list[str]]:
    """Expand magic variables in a line; also return the unknown ones, which are removed."""
    if "%" not in line:
        return line, []
    parts: list[str] = []
    lost: list[str] = []
    start, at = 0, line.find("%")
    while at >= 0:
        char = line[at + 1 : at + 2]
        parts.append(line[start:at])
        if char in magic:
            parts.append(magic[char])
        else:
            lost.append("%" + char)
        start = at + 2
        at = line.find("%", start)
    parts.append(line[start:])
    return "".join(parts), lost


_RARE = frozenset("tTijIJb")
"""Magic variables that are rarely intended inside a word, such as times and hashes."""
_HEX = frozenset("0123456789abcdefABCDEF")


def _find_accident(raw: str) -> str:
    """Return a warning if a line seems to use a magic variable by accident, else ""."""
    at = raw.find("%")
    while at >= 0:
        char, after = raw[at + 1 : at + 2], raw[at + 2 : at + 3]
        name = raw[at : at + 3]
        if char.isdigit() and after in _HEX and after:
            return f"{name} is read as the magic variable %{char} followed by {after}"
        joins = (raw[at - 1 : at] if at else "") + after
        if char in _RARE and any(map(_is_of_word, joins)):
            return f"%{char} is expanded as a magic variable even inside a word"
        at = raw.find("%", at + 2)
    return ""


def _is_of_word(char: str) -> bool:
    return char.isalnum() or char == "_"


def _warn_of_magic(number: int, raw: str, lost: list[str]) -> Oddity | None:
    """Return a warning for unknown or probably unintended magic variables, or None."""
    if lost:
        names = " ".join(lost)
        reason = f"unknown magic variable {names} is removed, as in uWSGI"
        return Oddity(number, raw.strip(), reason, "use %% for a literal %")
    if "date " in raw and "+%" in raw.replace("+%%", ""):
        reason = "% starts a magic variable even inside a command"
        return Oddity(number, raw.strip(), reason, "use %% for each % in the date format")
    accident = _find_accident(raw) if "%" in raw else ""
    return Oddity(number, raw.strip(), accident, "use %% for a literal %") if accident else None


def expand_all_magic(text: str, magic: dict[str, str]) -> tuple[str, list[Oddity]]:
    """Expand magic variables in a whole file; return the text and any warnings."""
    if "%" not in text:
        return text, []
    magic = _ALWAYS | magic
    lines: list[str] = []
    odd: list[Oddity] = []
    for number, raw in enumerate(text.split("\n"), 1):
        line, lost = expand_magic(raw, magic)
        warning = _warn_of_magic(number, raw, lost)
        lines.append(line)
        if warning is not None:
            odd.append(warning)
    return "\n".join(lines), odd


def _goes_on(lines: list[Line], number: int, raw: str) -> bool:
    """Return whether a line looks like a backslash continuation of the previous line."""
    before = lines[-1] if lines else None
    if before is None or before.number != number - 1 or before.key.startswith("-"):
        return False
    return before.value.endswith("\\") and raw[:1] in (" ", "\t", "-")


def _parse_section(stripped: str, number: int) -> tuple[str, Oddity | None]:
    """Parse a `[name]` header; return the name and a syntax issue or None."""
    end = stripped.find("]")
    if end < 0:
        return "", Oddity(number, stripped, "missing ] in section header", is_error=True)
    rest = stripped[end + 1 :].strip(_BLANKS)
    if rest and rest[0] not in ";#":
        return stripped[1:end].strip(), Oddity(number, stripped, "text after ] is ignored")
    return stripped[1:end].strip(), None


def parse_lines(text: str, magic: dict[str, str]) -> Parsed:
    """Parse an INI file; `magic` maps each magic variable's character to its value."""
    lines: list[Line] = []
    headers: list[tuple[int, str]] = []
    odd: list[Oddity] = []
    magic = _ALWAYS | magic
    section = ""
    if "\r" in text.rstrip("\r") and "\n" not in text:
        advice = "convert them to LF with: tr '\\r' '\\n'"
        odd.append(Oddity(0, "", "unsupported CR line endings", advice, True))
        return Parsed((), (), tuple(odd))
    for number, raw in enumerate(text.removeprefix("\ufeff").split("\n"), 1):
        stripped = raw.strip(_BLANKS)
        if not stripped or stripped[0] in ";#":
            continue
        expanded, lost = expand_magic(stripped, magic)
        warning = _warn_of_magic(number, raw, lost)
        if stripped[0] == "[":
            section, warning = _parse_section(expanded, number)
            headers.append((number, section))
        else:
            key, equals, value = expanded.partition("=")
            if _goes_on(lines, number, raw):
                reason = "line continuation is not supported, as in uWSGI"
                odd.append(
                    Oddity(number - 1, lines[-1].key, reason, "put the value on a single line")
                )
            lines.append(
                Line(number, section, key.strip(_BLANKS), value.strip(_BLANKS), not equals)
            )
        if warning is not None:
            odd.append(warning)
    return Parsed(tuple(lines), tuple(headers), tuple(odd))
