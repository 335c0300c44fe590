"""Tell the caller of `apply`, `diff` or `reload` which variables have no effect."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from lowsuper.client import ClientError
from lowsuper.commands.subcommands import print_error
from lowsuper.core.spec.fingerprints import find_ignored
lazy from lowsuper.client import Client
lazy from lowsuper.commands.subcommands import Invocation


@contextmanager
def reporting_variables(master: Client) -> Iterator[None]:
    """Warn about the caller's variables after a request for which the master reads its files."""
    try:
        yield
    except ClientError as error:
        # An invalid configuration has no list of variables, but its errors quote the unset ones.
        _warn({name: None for name in os.environ if _is_quoted(name, error.message)})
        raise
    _warn(master.used_variables)


def note_overridden(call: Invocation, master: Client) -> None:
    """Name the variables of .env files that the latest diff or apply could not use."""
    if call.has("quiet"):
        return
    for name, path in master.overridden_variables.items():
        print_error(
            f"note: the master's environment overrides {name} of {path} with another value; "
            f"to use the file's, restart the master without {name}"
        )


def _is_quoted(name: str, message: str) -> bool:
    return f"$({name})" in message or f"variable {name} " in message


def _warn(used: Mapping[str, int | None]) -> None:
    if names := find_ignored(used, os.environ):
        print_error(
            f"warning: ignoring your {', '.join(names)}: the configuration uses the environment "
            "of the master, not that of this command; restart the master, or move the value from "
            "its environment to a file (see lowsuper help dotenv)"
        )
