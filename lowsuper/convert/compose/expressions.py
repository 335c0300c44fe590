"""Translate the expressions of a GitHub workflow into the templates of Compose."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable

from lowsuper.convert.compose.kept_variables import WORD
from lowsuper.convert.compose.project import as_list
from lowsuper.convert.compose.values import as_env_text, is_respelled
lazy from lowsuper.convert.compose.project import Mapping
lazy from lowsuper.convert.compose.yaml_loader import Value

EXPRESSION = re.compile(r"\$\{\{((?:'[^']*'|[^'}$]|\}(?!\}))*)\}\}")
_PART = re.compile(r"\.([\w-]+)|\[\s*(?:'([\w./-]+)'|(\d+))\s*\]")
_REFERENCE = re.compile(rf"(\w+)((?:{_PART.pattern})+)")
_UNCLOSED = "..."
_MAX_COMBINATIONS = 10_000
_MAX_STEPS = 100  # references that one value may follow


class UnknownExpressionError(Exception):
    """An expression has a value only on GitHub. The argument is its text."""


def find_first_combination(matrix: Mapping) -> Mapping:
    """Return the values of a matrix's first job, after `exclude` and `include`."""
    axes = {key: as_list(each) for key, each in matrix.items() if key not in ("include", "exclude")}
    excluded, included = (
        [each for each in as_list(matrix.get(key)) if isinstance(each, dict)]
        for key in ("exclude", "include")
    )
    products = itertools.islice(itertools.product(*axes.values()), _MAX_COMBINATIONS)
    combinations = (dict(zip(axes, each, strict=True)) for each in products if axes)
    first = next((x for x in combinations if not any(_matches(x, y) for y in excluded)), None)
    if first is None:
        return included[0] if included else {}
    for entry in included:
        if all(first[key] == value for key, value in entry.items() if key in axes):
            first |= entry
    return first


def _matches(value: Value, pattern: Value) -> bool:
    if isinstance(value, dict) and isinstance(pattern, dict):
        return all(_matches(value.get(key), each) for key, each in pattern.items())
    return value == pattern


def _look_up(value: Value, path: Iterable[str]) -> Value:
    """Return a nested value. As on GitHub, names ignore case, and a missing one gives nothing."""
    for name in path:
        if isinstance(value, dict):
            value = next((x for key, x in value.items() if key.lower() == name.lower()), None)
        elif isinstance(value, list):
            value = value[int(name)] if name in map(str, range(len(value))) else None
        elif value and EXPRESSION.search(value):
            return [value]  # the object is computed
        else:
            return None
    return value


class Translator:
    """Translates the values of one job."""

    def __init__(self, matrix: Value, env: Mapping) -> None:
        parts: Mapping = matrix if isinstance(matrix, dict) else {"include": matrix}
        self._matrix = find_first_combination(parts)
        self._is_matrix_complete = not isinstance(parts.get("include"), str)  # not computed
        self._env = env
        self._steps = 0
        self._is_split = False
        self.variables: dict[str, str] = {}  # the default of each one that stands for the matrix
        self.fixed: dict[str, None] = {}  # the matrix values that are no variables
        self.numbers: list[str] = []  # those in the last value that GitHub writes differently
        self.find_port: Callable[[str, str], str] = lambda _service, _port: ""
        """Returns the template for the host port of a service's container port, or ""."""

    def translate(self, text: str, *, is_split: bool = False) -> str:
        """Return a value as a template, or raise UnknownExpressionError.

        `is_split` means that the result is split into arguments. A value that is empty or an
        option then decides what the arguments are, so it cannot be a variable.
        """
        self._steps = 0
        self._is_split = is_split
        self.numbers = []
        return self._translate(text)

    def _read(self, value: str) -> str:
        """Return the text of a YAML value."""
        if is_respelled(value):
            self.numbers.append(value)
        return as_env_text(value)

    def _translate(self, text: str) -> str:
        parts = EXPRESSION.split(self._read(text))  # text and expressions in turn
        if any("${{" in each for each in parts[::2]):  # not closed
            raise UnknownExpressionError(_UNCLOSED)
        return "".join(
            self._evaluate(part.strip()) if index % 2 else part.replace("$", "$$")
            for index, part in enumerate(parts)
        )

    def _evaluate(self, expression: str) -> str:
        self._steps += 1
        found = _REFERENCE.fullmatch(expression)
        if not found or self._steps > _MAX_STEPS:
            raise UnknownExpressionError(expression)
        match [found[1].lower(), *map("".join, _PART.findall(found[2]))]:
            case ["env", name] if isinstance(value := self._env.get(name), str):
                return self._translate(value)
            case ["job", "services", service, "ports", port] if text := self.find_port(
                service, port
            ):
                return text
            case ["matrix", *path]:
                return self._evaluate_matrix(expression, path)
        raise UnknownExpressionError(expression)

    def _evaluate_matrix(self, expression: str, path: list[str]) -> str:
        value = _look_up(self._matrix, path)
        if value is None and self._is_matrix_complete:
            value = ""
        if not isinstance(value, str):  # an object, or computed
            raise UnknownExpressionError(expression)
        value = str(self._read(value))
        name = re.sub(r"[^A-Z\d]", "_", "_".join(("matrix", *path)).upper())
        is_word = WORD.fullmatch(value) and not (self._is_split and value[:1] in ("", "-"))
        if is_word and self.variables.setdefault(name, value) == value:
            return f"${{{name}:-{value}}}"
        text = self._translate(value)
        self.fixed[expression] = None
        return text
