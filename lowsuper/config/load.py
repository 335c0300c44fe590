"""Load a configuration into a `MasterSpec` without performing I/O.

`load` is a generator; `config.read.files.load_config` executes its requests.
"""

from __future__ import annotations

from lowsuper.config.arguments import parse_arguments, parse_environment
from lowsuper.config.build import build_spec
from lowsuper.config.dialect import Reader
from lowsuper.config.requests import Failure, JudgePath, ReadDirectory
from lowsuper.core.values import EnvChange, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from lowsuper.config.option import Option, Reading
    from lowsuper.config.requests import Asking
    from lowsuper.core.model import MasterSpec

__all__ = ["load", "parse_arguments", "parse_environment"]


def load(arguments: Sequence[str], environ: Mapping[str, str]) -> Asking[MasterSpec]:
    """Build a `MasterSpec` from uWSGI-style arguments and the environment.

    This generator yields I/O requests and receives their responses. `environ` supplies the
    `UWSGI_*` and `LOWSUPER_*` options, `$(NAME)` and `if-env`.

    Raises:
        ConfigError: The configuration is invalid; the exception lists all problems.
    """
    given = (*parse_environment(environ), *parse_arguments(arguments))
    reading = yield from Reader(environ).read(given)
    directories: dict[str, tuple[EnvChange, ...]] = {}
    problems = list(reading.problems)
    if any(option.name == "binsh" for option in reading.options):
        reading = yield from _choose_shell(reading)
    for option in reading.options:
        if option.name == "envdir" and not option.daemon and option.value not in directories:
            directories[option.value] = yield from _read_directory(option, problems)
    reading = reading.replace(problems=tuple(problems))
    if any("seccomp" in f"{option.name}={option.value}" for option in reading.options):
        from lowsuper.config.seccomp import build_with_files  # lazy for fast startup

        return (yield from build_with_files(reading, directories))
    return build_spec(reading, directories)


def _choose_shell(reading: Reading) -> Asking[Reading]:
    """Drop `binsh` options whose shell does not exist, as uWSGI does."""
    missing = set()
    for option in reading.options:
        if option.name == "binsh" and not (yield JudgePath(option.value, "file")):
            missing.add(option)
    return reading.replace(
        options=tuple(option for option in reading.options if option not in missing)
    )


def _read_directory(option: Option, problems: list[Problem]) -> Asking[tuple[EnvChange, ...]]:
    """Read an `envdir` directory; an empty file unsets its variable."""
    answer = yield ReadDirectory(option.value)
    if isinstance(answer, Failure):
        problems.append(Problem(option.origin, answer.reason, advice=answer.advice))
        return ()
    changes: list[EnvChange] = []
    assert isinstance(answer, tuple)
    for name, text in (pair for pair in answer if isinstance(pair, tuple)):
        changes.append(EnvChange(name, text or None))
    return tuple(changes)
