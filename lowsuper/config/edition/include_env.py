"""The `include-env` directive: variables for `$(NAME)` from a .env file."""

from __future__ import annotations

from lowsuper.config.read.requests import FileContents, ReadFile, RequestFailure, join_path
from lowsuper.core.base.record import Record
from lowsuper.core.spec.dotenv import DotenvError, list_references, parse_dotenv
from lowsuper.core.spec.values import ConfigOrigin, EnvChange

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.config.read.option import Option
    from lowsuper.config.read.report import ReadReport
    from lowsuper.config.read.requests import RequestGenerator


class EnvFile(Record):
    """A .env file that has been read."""

    path: str  # absolute
    values: Mapping[str, str]
    references: tuple[str, ...]  # the variables that its values use


def read_env_file(
    option: Option, environ: Mapping[str, str], earlier: Mapping[str, str], report: ReadReport
) -> RequestGenerator[EnvFile | None]:
    """Read the file that a directive names; return None if it is missing or invalid.

    Args:
        environ: lowsuper's own environment, which takes precedence in references.
        earlier: The variables of the preceding files.
    """
    is_optional = option.value.startswith("-")
    path = join_path(option.base, option.value.removeprefix("-"))
    source = yield ReadFile(path, is_trusted=True)
    if isinstance(source, RequestFailure):
        if not source.is_missing:
            report.error(option.origin, source.reason, source.advice)
        elif not is_optional:
            advice = f"create {path}, or put - before the path to make it optional"
            report.error(option.origin, source.reason, advice)
        return None
    assert isinstance(source, FileContents)
    changes = [EnvChange(name, value) for name, value in earlier.items()]
    try:
        values = parse_dotenv(source.text, path, environ, changes)
    except DotenvError as error:
        advice = "correct the line; a value in single quotes is literal"
        report.error(ConfigOrigin(path, error.line, "", ""), error.advice, advice)
        return None
    return EnvFile(source.path, values, list_references(source.text))
