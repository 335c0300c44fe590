"""The file that `lowsuper run` and `lowsuper check` use if nothing else configures them."""

from __future__ import annotations

import os
from contextlib import suppress

from lowsuper.config.instance import options
from lowsuper.config.read.arguments import names_file_or_daemon, parse_arguments, parse_environment
from lowsuper.control.discovery import DEFAULT_FILE, find_project_file
from lowsuper.core.base.errors import ConfigError, LowsuperError

_NEUTRAL = ("daemonize", "daemonize2", "strict")  # they make no sense without a configuration
_WORK = (options.HOOK, options.JAIL, options.LEGION)  # a master can do these without daemons


def add_default_file(args: list[str]) -> list[str]:
    """Return the arguments, with the default file if it is needed.

    Raises:
        LowsuperError: The file is needed, but is missing or belongs to another user.
    """
    if is_configured(args):
        return args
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


def is_configured(args: list[str]) -> bool:
    """Return whether the arguments or the environment take the place of the default file."""
    with suppress(ConfigError):  # reported when the configuration is loaded
        if all(each.name in _NEUTRAL for each in parse_arguments(args)):
            rows = (options.find_row(each.name) for each in parse_environment(os.environ))
            return names_file_or_daemon(os.environ) or any(x and x.target in _WORK for x in rows)
    return True
