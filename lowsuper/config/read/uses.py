"""Find what the included files and the .env files of a configuration control."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from lowsuper.config.read.ini import DAEMON_PREFIX
from lowsuper.config.read.requests import BY_MASTER, CONFIG_FILE, DOTENV_FILE, VARIABLE_FILE
lazy from lowsuper.config.read.ini import ParsedFile
lazy from lowsuper.config.read.option import RawConfig
lazy from lowsuper.config.read.requests import InputFile, Use


def add_uses(
    inputs: Iterable[InputFile], config: RawConfig, locate: Callable[[str], str]
) -> list[InputFile]:
    """Return the inputs with their uses. All .env files have the same, as they share variables.

    `locate` returns the `InputFile.path` for a path as it was written.
    """
    by_path = _find_uses_of_includes(config, locate)
    result = []
    for each in inputs:
        uses = each.uses
        if each.kind in (DOTENV_FILE, VARIABLE_FILE):
            uses = config.included.uses
        elif each.kind == CONFIG_FILE:
            uses = by_path.get(each.path, uses)
        result.append(each.replace(uses=uses))
    return result


def _find_uses_of_includes(
    config: RawConfig, locate: Callable[[str], str]
) -> dict[str, tuple[Use, ...]]:
    """Return the daemons of each file after the first that has only sections of daemons."""
    daemons: dict[str, set[str]] = {}
    for option in config.options:
        daemons.setdefault(option.origin.file, set()).add(option.daemon)
    uses: dict[str, tuple[Use, ...]] = {}
    for index, (path, parsed) in enumerate(config.parsed.items()):
        names = sorted(daemons.get(path, set()) - {""})
        is_local = index > 0 and not _has_options(parsed)
        found = tuple((name, "") for name in names) if is_local else (BY_MASTER,)
        absolute = locate(path)
        uses[absolute] = uses.get(absolute, ()) + found
    return uses


def _has_options(parsed: ParsedFile) -> bool:
    lines = (each for each in parsed.lines if each.key != "edition")
    return not all(each.section.startswith(DAEMON_PREFIX) for each in lines)
