"""Predicts how the templates of a daemon expand at its start."""

from __future__ import annotations

from lowsuper.core.spec.template import expand
from lowsuper.process.variables import expand_arguments

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import EnvChange


def check_templates(
    daemon: DaemonSpec,
    changes: Sequence[EnvChange],
    variables: Mapping[str, str],
    report: Callable[[str], None],
) -> list[EnvChange]:
    """Report the templates that fail; return `changes` with the results of the others."""

    def expand_all(assignments: Sequence[EnvChange]) -> list[EnvChange]:
        results: list[EnvChange] = []
        for each in assignments:
            try:
                value = (
                    variables.get(each.name)
                    if each.value is None
                    else expand(each.value, variables)
                )
            except ValueError as error:
                report(f"cannot expand the value of {each.name}: {error}")
            else:
                results.append(each.replace(value=value))
        return results

    results = [*expand_all(daemon.env_default), *changes, *expand_all(daemon.env_expand)]
    if daemon.expand_command == "systemd":
        variables = {**variables, **{each.name: each.value or "" for each in results}}
    try:
        if daemon.expand_command and daemon.command.text:
            expand_arguments(daemon.expand_command, daemon.command.text, variables)
    except ValueError as error:
        report(f"cannot expand the command: {error}")
    return results
