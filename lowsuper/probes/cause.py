"""Find the cause of a failed probe in its standard error."""

from __future__ import annotations

MAX_LENGTH = 200
_METER_HEADINGS = ("% Total", "Dload")
_METER_CHARACTERS = " 0123456789.:-kMGTPdh"
_CURL_ERROR = "curl: ("


def find_cause(stderr: bytes) -> str:
    """Return the first line, after curl's progress meter if there is one.

    Later lines are never shown: the last one of a traceback can quote a password.
    """
    text = stderr.decode("utf-8", "replace").strip()
    if text.startswith((_METER_HEADINGS[0], _CURL_ERROR)):  # `curl -sS` prints no meter
        text = _remove_duration(_skip_meter(text))
    line = text.partition("\n")[0].replace("\t", " ").rstrip("\r")[:MAX_LENGTH]
    return "".join(char if char.isprintable() else "?" for char in line)


def is_command_not_found(stderr: bytes) -> bool:
    """Return whether the output begins with a shell's error for a command that does not exist."""
    fields = find_cause(stderr).split(": ")
    is_shell = fields[0].rpartition("/")[2] in ("sh", "bash")
    return is_shell and fields[-1] in ("not found", "command not found")


def _skip_meter(text: str) -> str:
    """Return the first line that is not part of the meter, or ""."""
    for line in map(str.strip, text.splitlines()):
        # Older versions of curl do not end the meter's line before an error.
        head, marker, error = line.partition(_CURL_ERROR)
        if not (head.startswith(_METER_HEADINGS) or not head.strip(_METER_CHARACTERS)):
            return line
        if marker:
            return marker + error
    return ""


def _remove_duration(line: str) -> str:
    """Remove " after 3 ms", which would make each attempt look like a new cause."""
    head, _, rest = line.partition(" after ")
    number, _, rest = rest.partition(" ")
    for unit in ("ms", "milliseconds"):
        if number.isdecimal() and rest.startswith(unit):
            return head + rest.removeprefix(unit)
    return line
