"""The comments and continuation lines of an INI file in edition 2."""

from __future__ import annotations

from lowsuper.config.daemon import keys
from lowsuper.config.read.blocks import is_block_line
from lowsuper.config.read.ini import DAEMON_PREFIX, SyntaxIssue

_BLANKS = " \t\r"
_HEADERS = (f"[{DAEMON_PREFIX}", "[lowsuper]", "[uwsgi]", "[machine]")


def join_lines(text: str) -> tuple[str, list[SyntaxIssue]]:
    """Return the text with each value on the line of its key, and without comments."""
    lines: list[list[str]] = []  # the parts of each line
    issues: list[SyntaxIssue] = []
    parts: list[str] = []  # of the value that can be continued
    key_indent = key_number = 0
    in_daemon = False
    for number, raw in enumerate(text.split("\n"), 1):
        line = raw.strip(_BLANKS)
        indent = len(raw[: raw.find(line)].expandtabs())
        lines.append([])
        if line.startswith(("#", ";")):
            continue
        if line and parts and indent > key_indent and not line.startswith(_HEADERS):
            if key := _find_hidden_key(line):
                reason = "indented key would continue the previous value"
                advice = "remove the indentation, or move this text to the previous line"
                issues.append(SyntaxIssue(number, key, reason, advice, is_error=True))
            elif keys.normalize(parts[0].partition("=")[0].strip()) == "probe_header":
                if len(parts) == 1:
                    reason = "a continuation line would merge two headers"
                    advice = "write one probe_header line for each header"
                    issues.append(
                        SyntaxIssue(number, "probe_header", reason, advice, is_error=True)
                    )
                    lines[key_number - 1] = []  # the incomplete value would be a second error
                parts.append(line)
            else:
                parts.append(line)
            continue
        lines[-1].append(line)
        if line.startswith("["):
            in_daemon = line[1:].lstrip().startswith(DAEMON_PREFIX)
        name, equals, _ = line.partition("=")
        has_value = equals and not line.startswith("[") and not is_block_line(name.strip())
        parts = lines[-1] if in_daemon and has_value else []
        key_indent = indent
        key_number = number
    return "\n".join(map(_join, lines)), issues


def _find_hidden_key(line: str) -> str:
    """Return the key that a continuation line seems to set, or ""."""
    name, equals, _ = _join([line]).partition("=")
    name = name.strip()
    key = keys.find_key(name)
    if equals:
        return name if key is not None or is_block_line(name) else ""
    # A flag such as `daemon` or `control` may as well be an argument.
    return name if key is not None and key.is_flag and "_" in keys.normalize(name) else ""


def _join(parts: list[str]) -> str:
    text = "\n".join(parts)
    if "#" in text:
        text = remove_comments(text, "#")
    if len(parts) < 2:
        return text.strip(_BLANKS)
    *continued, last = (each.strip(_BLANKS) for each in text.split("\n"))
    # A line may end with a backslash, as in a shell script or a unit file.
    return " ".join((*(each.removesuffix("\\").rstrip(_BLANKS) for each in continued), last))


def remove_comments(text: str, mark: str) -> str:
    """Remove the rest of a line from a `mark` after a space, unless it is in a pair of quotes."""
    kept: list[str] = []
    start = position = 0
    while position < len(text):
        char = text[position]
        if char == mark and text[position - 1 : position] in (" ", "\t"):
            kept.append(text[start:position])
            end = text.find("\n", position)
            start = position = len(text) if end < 0 else end
        elif char in "'\"":
            position = _find_closing(text, position)
        elif char == "\\" and text[position + 1 : position + 2] in ("'", '"', "\\"):
            position += 1
        position += 1
    return "".join(kept) + text[start:]


def _find_closing(text: str, opening: int) -> int:
    """Return the offset of the quote that closes the one at `opening`, or else `opening`."""
    quote = text[opening]
    position = opening + 1
    while position < len(text):
        if text[position] == quote:
            return position
        position += 2 if text[position] == "\\" and quote == '"' else 1
    # A final backslash, as in "C:\", escapes nothing.
    return max(opening, text.rfind(quote))


def unquote(text: str) -> str:
    """Remove one pair of enclosing quotes."""
    return text[1:-1] if len(text) > 1 and text[0] == text[-1] in "'\"" else text
