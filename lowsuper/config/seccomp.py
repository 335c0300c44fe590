"""Load the seccomp policy files that list a daemon's permitted system calls.

Each line holds NAME to allow a call, -NAME to deny it (which takes precedence), or @default. A #
starts a comment.
"""

from __future__ import annotations

from lowsuper.config.build import build_spec
from lowsuper.config.requests import Failure, FileText, ReadFile
from lowsuper.core.errors import ConfigError
from lowsuper.core.jail import ANY_CALL, USUAL_CALLS
from lowsuper.core.units import nearest_name
from lowsuper.core.values import Origin, Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from lowsuper.config.option import Reading
    from lowsuper.config.requests import Asking
    from lowsuper.core.model import MasterSpec
    from lowsuper.core.values import EnvChange

_MOST_FAULTS = 20
"""Maximum errors reported per file; a file with more is probably not a policy file."""


def build_with_files(
    reading: Reading, directories: Mapping[str, tuple[EnvChange, ...]]
) -> Asking[MasterSpec]:
    """Build a `MasterSpec` and load the seccomp policy files that it references.

    Raises:
        ConfigError: The configuration or a policy file is invalid.
    """
    try:
        spec = build_spec(reading, directories)
    except ConfigError as error:
        if error.spec is None:
            raise
        _, found = yield from _read_files(error.spec)
        raise ConfigError((*error.problems, *found), error.spec) from None
    spec, found = yield from _read_files(spec)
    if found:
        raise ConfigError((*spec.notices, *found), spec)
    return spec


def _read_files(spec: MasterSpec) -> Asking[tuple[MasterSpec, list[Problem]]]:
    """Read each seccomp policy file once; return the updated `spec` and any problems."""
    problems: list[Problem] = []
    known: dict[str, tuple[str, ...]] = {ANY_CALL: (), USUAL_CALLS: ()}
    daemons = []
    for daemon in spec.daemons:
        if daemon.seccomp is not None:
            origin = daemon.origin.replace(key="seccomp", value=daemon.seccomp[0])
            read = yield from _read(daemon.seccomp, origin, daemon.name, known, problems)
            daemons.append(daemon.replace(seccomp=read))
        else:
            daemons.append(daemon)
    jail = spec.jail
    if jail is not None and jail.seccomp is not None:
        name = jail.seccomp[0]
        places = (each for each in reversed(spec.origins) if each.key == "namespace-seccomp")
        origin = next(places, Origin("", 0, "namespace-seccomp", name))
        jail = jail.replace(seccomp=(yield from _read(jail.seccomp, origin, "", known, problems)))
    return spec.replace(daemons=tuple(daemons), jail=jail), problems


def _read(
    seccomp: tuple[str, ...],
    origin: Origin,
    daemon: str,
    known: dict[str, tuple[str, ...]],
    problems: list[Problem],
) -> Asking[tuple[str, ...]]:
    """Return the policy name followed by the rules in its file, using `cache`."""
    name = seccomp[0]
    if name not in known:
        answer = yield ReadFile(name)
        known[name] = ()
        if isinstance(answer, Failure):
            advice = answer.advice or f"expected {ANY_CALL}, {USUAL_CALLS} or a file"
            problems.append(Problem(origin, answer.reason, daemon, advice))
        else:
            assert isinstance(answer, FileText)
            before = len(problems)
            known[name] = parse_calls(answer.text, answer.path or name, problems)
            if not known[name] and len(problems) == before:
                problems.append(Problem(origin, "the policy file lists no system calls", daemon))
    return (name, *known[name])


def parse_calls(text: str, path: str, problems: list[Problem]) -> tuple[str, ...]:
    """Return the rules of a seccomp policy file, appending invalid lines to `problems`."""
    from lowsuper.core.seccomp import INCLUDE, list_names

    names = list_names()
    found = []
    most = len(problems) + _MOST_FAULTS
    for number, line in enumerate(text.removeprefix("\ufeff").split("\n"), 1):
        word = line.partition("#")[0].strip()
        if not word:
            continue
        if word == INCLUDE or word.removeprefix("-") in names:
            found.append(word)
            continue
        reason, advice = "unknown system call", ""
        if len(word.split()) > 1:
            reason, advice = (
                "expected a single system call name",
                "put each name on a separate line",
            )
        elif near := nearest_name(word.removeprefix("-"), names):
            advice = f"did you mean {near}?"
        problems.append(Problem(Origin(path, number, word, ""), reason, "", advice))
        if len(problems) == most:
            break
    return tuple(dict.fromkeys(found))
