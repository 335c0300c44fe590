"""Load the seccomp policy files that list a daemon's permitted system calls.

Each line holds NAME to allow a call, -NAME to deny it (which takes precedence), or @default. A #
starts a comment.
"""

from __future__ import annotations

from collections.abc import Mapping

from lowsuper.config.build import build_spec
from lowsuper.config.read.requests import SECCOMP_FILE, FileContents, ReadFile, RequestFailure
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.spec.jail import SECCOMP_DEFAULT, SECCOMP_OFF, SECCOMP_STRICT
from lowsuper.core.spec.seccomp import ALWAYS_ALLOWED, INCLUDE_DEFAULT, syscall_names
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
lazy from lowsuper.config.read.option import RawConfig
lazy from lowsuper.config.read.requests import RequestGenerator
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import EnvChange

_MAX_ERRORS = 20
"""Maximum errors reported per file; a file with more is probably not a policy file."""


def build_with_files(
    config: RawConfig, directories: Mapping[str, tuple[EnvChange, ...]]
) -> RequestGenerator[MasterSpec]:
    """Build a `MasterSpec` and load the seccomp policy files that it references.

    Raises:
        ConfigError: The configuration or a policy file is invalid.
    """
    try:
        spec = build_spec(config, directories)
    except ConfigError as error:
        if error.spec is None:
            raise
        _, problems = yield from _read_files(error.spec)
        raise ConfigError((*error.problems, *problems), error.spec) from None
    spec, problems = yield from _read_files(spec)
    if any(each.is_error for each in problems):
        raise ConfigError((*spec.notices, *problems), spec)
    return spec.replace(notices=(*spec.notices, *problems))


def _read_files(spec: MasterSpec) -> RequestGenerator[tuple[MasterSpec, list[ConfigProblem]]]:
    """Read each seccomp policy file once; return the updated `spec` and any problems."""
    problems: list[ConfigProblem] = []
    cache: dict[str, tuple[str, ...]] = {SECCOMP_OFF: (), SECCOMP_DEFAULT: (), SECCOMP_STRICT: ()}
    daemons = []
    for daemon in spec.daemons:
        if daemon.seccomp is not None:
            origin = daemon.origin.of_key("seccomp", daemon.seccomp[0])
            policy = yield from _read_policy(daemon.seccomp, origin, daemon.name, cache, problems)
            daemons.append(daemon.replace(seccomp=policy))
        else:
            daemons.append(daemon)
    jail = spec.jail
    if jail is not None and jail.seccomp is not None:
        name = jail.seccomp[0]
        origins = (each for each in reversed(spec.origins) if each.key == "namespace-seccomp")
        origin = next(origins, ConfigOrigin("", 0, "namespace-seccomp", name))
        jail = jail.replace(
            seccomp=(yield from _read_policy(jail.seccomp, origin, "", cache, problems))
        )
    return spec.replace(daemons=tuple(daemons), jail=jail), problems


def _read_policy(
    seccomp: tuple[str, ...],
    origin: ConfigOrigin,
    daemon: str,
    cache: dict[str, tuple[str, ...]],
    problems: list[ConfigProblem],
) -> RequestGenerator[tuple[str, ...]]:
    """Return the policy name followed by the rules in its file, using `cache`."""
    name = seccomp[0]
    if name not in cache:
        response = yield ReadFile(name, kind=SECCOMP_FILE)
        cache[name] = ()
        if isinstance(response, RequestFailure):
            advice = response.advice or "expected off, default, strict or a file"
            problems.append(ConfigProblem(origin, response.reason, daemon, advice))
        else:
            assert isinstance(response, FileContents)
            problem_count = len(problems)
            cache[name] = parse_calls(response.text, response.path or name, problems)
            if response.is_linked:  # a container's link is only detected in a valid configuration
                problems[problem_count:] = [
                    each.replace(origin=each.origin.replace(key=""), advice="")
                    if each.is_error
                    else each
                    for each in problems[problem_count:]
                ]
            if not cache[name] and len(problems) == problem_count:
                problems.append(
                    ConfigProblem(origin, "the policy file lists no system calls", daemon)
                )
    return (name, *cache[name])


def parse_calls(text: str, path: str, problems: list[ConfigProblem]) -> tuple[str, ...]:
    """Return the rules of a seccomp policy file, appending invalid lines to `problems`."""
    names = syscall_names()
    rules = []
    max_problems = len(problems) + _MAX_ERRORS
    for number, line in enumerate(text.split("\n"), 1):
        word = line.partition("#")[0].strip()
        if not word:
            continue
        if word.startswith("-") and word[1:] in ALWAYS_ALLOWED:
            origin = ConfigOrigin(path, number, word, "")
            reason = "has no effect: this system call is needed to start or stop any program"
            problems.append(ConfigProblem(origin, reason, "", "remove the line", is_error=False))
            max_problems += 1
        if word == INCLUDE_DEFAULT or word.removeprefix("-") in names:
            rules.append(word)
            continue
        reason = "unknown system call"
        advice = ""
        if len(word.split()) > 1:
            reason = "expected a single system call name"
            advice = "put each name on a separate line"
        elif suggestion := nearest_name(word.removeprefix("-"), names):
            advice = f"did you mean {suggestion}?"
        problems.append(ConfigProblem(ConfigOrigin(path, number, word, ""), reason, "", advice))
        if len(problems) == max_problems:
            break
    return tuple(dict.fromkeys(rules))
