"""Copy the options of a daemon with `replicas`, so that each copy is expanded separately."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from lowsuper.config.read import expand
from lowsuper.config.read.ini import MACHINE
from lowsuper.config.read.keyval import parse_items, unquote
from lowsuper.config.values import MAX_REPLICAS
from lowsuper.core.base.units import parse_int, strip_comment
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.option import Option

KEY = "replicas"


def replicate(
    options: Sequence[Option],
    look_up: expand.LookUp,
    budget: expand.SizeBudget,
    problems: list[ConfigProblem],
) -> list[Option]:
    """Copy each option of a replicated daemon once per replica, unless already copied."""

    def find_count(option: Option) -> int:
        intended = _count(option, lambda key: expand.compute_nested(key, look_up, budget), budget)
        if "%(" not in option.value:
            return intended
        count = _count(option, lambda key: expand.compute_placeholder(key, look_up), budget)
        if count == intended:
            return count
        if option.base:
            reason, advice = expand.explain_operand(str(count))
            count = intended
        else:  # an upgrade must not multiply the daemons of a file in edition 1
            reason = f"an operand that uses a placeholder counts as 0, so replicas is {count}"
            advice = f"write the number; edition 2 would give {intended}"
        problems.append(ConfigProblem(option.origin, reason, option.daemon, advice, False))
        return count

    last_lines = {x.daemon: x for x in options if x.name == KEY and x.daemon not in ("", MACHINE)}
    counts = {daemon: find_count(option) for daemon, option in last_lines.items()}
    result: list[Option] = []
    for option in options:
        count = counts.get(option.daemon, 0) if option.daemon else find_count(option)
        if count and not option.replica:
            budget.charge(count * len(option.value), count)
            result += (option.replace(replica=number) for number in range(1, count + 1))
        else:
            result.append(option)
    return result


def _count(option: Option, compute: expand.LookUp, budget: expand.SizeBudget) -> int:
    """Return the count in a `replicas` key or in an option of the master."""

    def substitute(text: str) -> str:
        return expand.replace_references(text, "%", compute, budget)

    if option.daemon:
        return _parse_count(option.value, substitute)
    return _inline_count(option, substitute)


def _inline_count(option: Option, substitute: Callable[[str], str]) -> int:
    """Return the replica count of an `attach-daemon2` option, or 0 if there is none."""
    if option.name.replace("_", "-") != "attach-daemon2":
        return 0
    try:
        items = parse_items(substitute(option.value))
        values = [unquote(item.value or "") for item in items if item.key.strip() == KEY]
    except ValueError:
        return 0  # the builder reports the error
    return _parse_count(values[-1], substitute) if values else 0


def _parse_count(text: str, substitute: Callable[[str], str]) -> int:
    try:
        return parse_int(strip_comment(substitute(text)), 1, MAX_REPLICAS)
    except ValueError:
        return 1  # the builder reports the error
