"""Parsers for the master options that have no module of their own."""

from __future__ import annotations

from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.base.units import MAX_SOCKET_PATH, SECOND, Ns, parse_bool, parse_int, parse_size
from lowsuper.core.spec.values import EnvChange

DEFAULT_LOG_DATE = "%a %b %e %H:%M:%S %Y"
"""The default `log-date` format, which matches ctime(3)."""

_DOMAIN_TYPES = ("auto", "cgroup", "shim")
_PROC_NAMESPACES = ("cgroup", "ipc", "mnt", "net", "pid", "time", "user", "uts")


class UwsgiValueError(Exception):
    """The value has a meaning only in uWSGI, so the option is ignored.

    Without a message, the option is listed among the ignored application server options.
    """


def parse_text(text: str) -> str:
    """Validate a string that must not be empty."""
    if not text:
        raise ValueError("missing value")
    return text


def parse_list_item(text: str) -> tuple[str]:
    """Parse one occurrence of a repeatable string option."""
    return (parse_text(text),)


def parse_directory(text: str) -> str:
    """Validate an absolute path."""
    if not text.startswith("/"):
        raise ValueError("must be an absolute path")
    return text


def parse_spaced_prefix(text: str) -> str:
    """Parse `procname-prefix-spaced`."""
    return text + " "


def parse_seconds(text: str) -> Ns:
    """Parse a number of seconds without a unit."""
    return Ns(parse_int(text, 0, 1 << 31) * SECOND)


def parse_env(text: str) -> tuple[EnvChange, ...]:
    """Parse `NAME=value`."""
    if text[:1] in ("", "#"):
        return ()  # a blank line or comment from a for-readline file
    name, equals, value = text.partition("=")
    if not equals or not name.strip():
        raise ValueError("expected NAME=value")
    return (EnvChange(name, value),)


def parse_unenv(text: str) -> tuple[EnvChange]:
    """Parse the name of a variable to unset."""
    if not text or "=" in text:
        raise ValueError("invalid variable name")
    return (EnvChange(text, None),)


def explain_bad_variable(name: str, text: str) -> tuple[str, str] | None:
    """Return the reason and the advice if the option `name` would miss the intended variable."""
    if name.startswith("hook-") and text.startswith("putenv:"):
        text = text.removeprefix("putenv:")
    elif name not in ("env", "unenv", "run-env") or text.lstrip()[:1] in ("", "#"):
        return None
    variable, equals, _ = text.partition("=")
    if name == "run-env" and not (variable and equals):
        return "expected NAME=value", ""
    if not variable.strip() or variable.split() == [variable] or (name == "env" and not equals):
        return None  # it is valid, or its parser reports it
    has_export = variable.split()[0] == "export"
    advice = "remove the word export" if has_export else "write one name, without spaces"
    return "the variable's name contains a space", advice


def parse_envdir(text: str) -> tuple[str]:
    """Accept the path of a directory that `config.load` has already read."""
    return (text,)


def parse_log_date(text: str) -> str | None:
    """Parse a boolean or a strftime(3) format; None disables timestamps."""
    try:
        return DEFAULT_LOG_DATE if parse_bool(text) else None
    except ValueError:
        return text


def parse_log_prefix(text: str) -> bool:
    """Parse a boolean. To uWSGI, other text is a `log-date` format."""
    try:
        return parse_bool(text)
    except ValueError:
        raise UwsgiValueError from None


def parse_log_format(text: str) -> str:
    """Parse text or json. To uWSGI, other text is the format of the request log."""
    if text not in ("text", "json"):
        raise UwsgiValueError
    return text


def parse_kill_domain(text: str) -> str:
    """Validate the type of kill domain."""
    if text not in _DOMAIN_TYPES:
        raise ValueError(f"must be one of {', '.join(_DOMAIN_TYPES)}")
    return text


def split_legion(value: str, expected: str) -> tuple[str, str]:
    """Split a value into the legion name and the remainder, which `expected` describes."""
    name, _, rest = value.strip().partition(" ")
    if not rest.strip():
        raise ValueError(f"expected a legion name followed by {expected}")
    return name, rest.strip()


def parse_limit(field: str, text: str) -> int:
    """Parse a nofile, nproc, as or nice value. The default unit for `as` is MiB."""
    if field == "nice":
        return parse_int(text, -20, 19)
    if field == "as" and not text.strip().isdigit():
        return parse_size(text)
    return parse_int(text) * (1 << 20 if field == "as" else 1)


def parse_path(text: str) -> str:
    """Normalize an absolute path, rejecting `..` components."""
    if not text.startswith("/"):
        raise ValueError(f"{text or 'the value'} must be an absolute path")
    parts = [part for part in text.split("/") if part not in ("", ".")]
    if ".." in parts:
        raise ValueError(f"path {text} must not contain ..")
    return "/" + "/".join(parts)


def parse_socket_path(text: str) -> str:
    """Parse the absolute path of a Unix socket."""
    path = parse_path(text)
    if len(path.encode("utf-8", "surrogateescape")) > MAX_SOCKET_PATH:
        raise ValueError(f"socket path must be at most {MAX_SOCKET_PATH} bytes long")
    return path


def parse_setns_skip(text: str) -> tuple[str, ...]:
    """Parse a list of /proc/PID/ns entry names, including `*_for_children`."""
    words = text.replace(",", " ").split()
    for word in words:
        if word.removesuffix("_for_children") not in _PROC_NAMESPACES:
            suggestion = nearest_name(word, _PROC_NAMESPACES)
            hint = (
                f"did you mean {suggestion}?"
                if suggestion
                else f"expected one of {', '.join(_PROC_NAMESPACES)}"
            )
            raise ValueError(f"unknown namespace {word}; {hint}")
    return tuple(words)
