"""Find the daemons that an error concerns; see `config.spared`."""

from __future__ import annotations

from collections.abc import Sequence

from lowsuper.config.instance import options
from lowsuper.config.read.ini import ALL_DAEMONS, OF_OPTION, is_shared
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.option import Option
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def name_daemons(
    problems: Sequence[ConfigProblem], daemons: Sequence[DaemonSpec]
) -> list[ConfigProblem]:
    """Attribute each error in a shared section, or in an option with a command, to its daemons.

    The reader finds such errors before the daemons have names.
    """
    sections = [each.name for each in daemons if each.origin.key.startswith("[")]
    by_line: dict[tuple[str, int], list[str]] = {}
    for daemon in filter(_comes_from_option, daemons):
        by_line.setdefault((daemon.origin.file, daemon.origin.line), []).append(daemon.name)
    named = []
    for problem in problems:
        names = [problem.daemon]
        if problem.spares_boot and problem.daemon == ALL_DAEMONS:
            names = sections
        elif problem.spares_boot and is_shared(problem.daemon):
            names = problem.daemon.replace(",", " ").split()
        elif problem.daemon == OF_OPTION:
            names = by_line.get((problem.origin.file, problem.origin.line), [])
        named += [problem.replace(daemon=name) for name in names or [""]]
    return named


def check_users(spec: MasterSpec, common_user: Option) -> list[ConfigProblem]:
    """Report the daemons of options, which may be meant to get the user of [daemon:*].

    In edition 2, it is an error if they would keep the privileges of the master's start instead.
    """
    candidates = filter(_comes_from_option, spec.daemons)
    uncovered = [each for each in candidates if each.user is None and each.image is None]
    if not uncovered or _is_root(common_user.value):
        return []
    advice = "move that command to a [daemon:NAME] section"
    if not common_user.base or not _is_root(spec.user or "root"):
        reason = f"[daemon:*] does not set the user of {uncovered[0].origin.key}"
        return [ConfigProblem(common_user.origin, reason, advice=advice, is_error=False)]
    reason = "[daemon:*] does not set the user of this command"
    advice += "; to keep root, replace * with the names"
    return [
        ConfigProblem(each.origin, reason, each.name, advice, is_error=False, spares_boot=True)
        for each in uncovered
    ]


def _comes_from_option(daemon: DaemonSpec) -> bool:
    row = options.find_row(daemon.origin.key.removeprefix("--"))
    return row is not None and row.target in (options.DAEMON, options.CRON)


def _is_root(user: str) -> bool:
    return user.partition(":")[0] in ("root", "0")
