"""The file that `lowsuper run` and `lowsuper check` use if nothing else configures them."""

from __future__ import annotations

import os
lazy import re

from lowsuper.config.instance import options
from lowsuper.config.read.arguments import (
    LOG_IS_CONFIGURATION,
    advise_on_log,
    parse_arguments,
    parse_command_line,
    parse_environment,
)
from lowsuper.config.read.ini import FORMATS
from lowsuper.control.discovery import DEFAULT_FILE, find_project_file
from lowsuper.core.base.errors import ConfigError, LowsuperError
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.option import Option

_NEUTRAL = ("daemonize", "daemonize2", "strict")  # they make no sense without a configuration
# Matches [uwsgi], [daemon:web], a line "uwsgi:" of YAML, {"uwsgi": { and <uwsgi>.
_SECTION = (
    r"^\s*(\[(uwsgi|lowsuper|daemon:.+)]\s*$|(uwsgi|lowsuper):\s*$"
    r'|\{?\s*"(uwsgi|lowsuper)"\s*:\s*\{|<(uwsgi|lowsuper)[ >])'
)
# Matches "lowsuper: web: started", also after a date, but not in a comment or a value.
_TEXT_LINE = r"^(?![ \t<])[^#;=\"\n]*lowsuper: \w"
_JSON_LINE = r'^\{"time":.*"event":'
_EXAMINED_CHARACTERS = 8192
_WORK = (options.DAEMON, options.CRON, options.HOOK, options.JAIL, options.LEGION)


def add_default_file(args: list[str]) -> list[str]:
    """Return the arguments, with the default file if it is needed.

    Raises:
        LowsuperError: The file is needed, but is missing or belongs to another user.
    """
    if not _needs_default_file(args):
        return args
    _refuse_configuration_as_log(args)
    if not os.path.isfile(DEFAULT_FILE):
        if above := find_project_file():
            raise LowsuperError(
                f"no configuration in this directory; to use {above}, pass it as an argument"
            )
        raise LowsuperError(
            f"no configuration; name a file, or create {DEFAULT_FILE} with the lines [lowsuper], "
            "edition = 2, [daemon:NAME] and command = COMMAND; see also lowsuper example and "
            "lowsuper convert"
        )
    if {os.lstat(DEFAULT_FILE).st_uid, os.stat(DEFAULT_FILE).st_uid} - {0, os.geteuid()}:
        raise LowsuperError(
            f"./{DEFAULT_FILE} belongs to another user; if you trust it, pass it as an argument"
        )
    return [DEFAULT_FILE, *args]


def is_unconfigured(args: list[str]) -> bool:
    """Return whether the arguments and the environment leave a master without any purpose."""
    try:
        given = parse_arguments(args)
    except ConfigError:  # reported when the configuration is loaded
        return False
    is_neutral = all(each.name in _NEUTRAL for each in given)
    return is_neutral and not any(map(_defines_work, parse_environment(os.environ)))


def _refuse_configuration_as_log(args: list[str]) -> None:
    """Raise ConfigError for `run -d FILE`, which is how other tools run FILE in the background."""
    for option in parse_arguments(args):
        if option.name in ("daemonize", "daemonize2") and _is_configuration(option.value):
            advice = advise_on_log(option.name, option.value)
            raise ConfigError([ConfigProblem(option.origin, LOG_IS_CONFIGURATION, advice=advice)])


def _is_configuration(path: str) -> bool:
    """Return whether a file opens one of our sections, in any format, and is not a log."""
    if not os.path.isfile(path):
        return False
    try:
        with open(path, encoding="utf-8-sig", errors="replace") as file:
            text = file.read(_EXAMINED_CHARACTERS)
    except OSError:
        return False
    # A daemon can print its configuration into the log, as uWSGI does with show-config.
    is_log = re.search(f"{_TEXT_LINE}|{_JSON_LINE}", text, re.MULTILINE)
    return not is_log and bool(re.search(_SECTION, text, re.MULTILINE))


def names_file(args: list[str]) -> bool:
    """Return whether a master's arguments are known to name a configuration file."""
    try:
        given = parse_command_line(args).options
    except ConfigError:
        return False
    return any(_find_name(each) in FORMATS for each in given)


def _needs_default_file(args: list[str]) -> bool:
    try:
        command_line = parse_command_line(args)
    except ConfigError:  # reported when the configuration is loaded
        return False
    given = (*parse_environment(os.environ), *command_line.options)
    if any(_find_name(each) in FORMATS for each in given):
        return False
    exists = os.path.isfile(DEFAULT_FILE)
    if any(map(_defines_work, given)):
        return exists and bool(command_line.only)
    # Without the file, an option such as --stats still starts a master that has no daemons.
    return exists or bool(command_line.only) or is_unconfigured(args)


def _find_name(option: Option) -> str:
    """Return the name of the setting that an option gives, also by way of `--set`."""
    name = option.value.partition("=")[0] if option.name == "set" else option.name
    return options.normalize(name)


def _defines_work(option: Option) -> bool:
    """Return whether an option names a file, or gives a master something to run or to share."""
    name = _find_name(option)
    # A custom option can stand for any other.
    if name in (*FORMATS, "declare-option", "declare-option2", "setns-socket"):
        return True
    row = options.find_row(name)
    return row is not None and row.target in _WORK
