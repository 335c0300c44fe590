"""`lowsuper check`: validate a configuration against this host without starting anything."""

from __future__ import annotations

import os
from importlib.util import find_spec

from lowsuper.check import facts as machine
from lowsuper.check import host_support
from lowsuper.check.devices import check_devices
from lowsuper.check.effects import effect_warnings
from lowsuper.check.facts import read_privileges
from lowsuper.check.jail import (
    JailSystemFacts,
    find_jail_problems,
    find_jail_refusals,
    find_network_problems,
    split_jailed,
)
from lowsuper.check.privileges import privilege_warnings
from lowsuper.check.problems import find_problems
from lowsuper.check.timing import timing_warnings
from lowsuper.check.users import find_user_problems
from lowsuper.config.advice.diagnostics import format_json, format_problem
from lowsuper.config.advice.ignored import DAEMON_ADVICE, NO_DAEMON
from lowsuper.config.read.arguments import COMMAND_LINE
from lowsuper.config.read.expand import EXEC_ADVICE
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import (
    EXIT_CONFIG,
    EXIT_INTERNAL_ERROR,
    ConfigError,
    UnsupportedError,
)
from lowsuper.core.base.options import HELP, OptionSpec, split_known
from lowsuper.core.spec.model import uses_images
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.legion.udp.cipher import create_cipher, disable_unused_legacy_provider
from lowsuper.linux import stdio
from lowsuper.linux.capabilities import find_unavailable
from lowsuper.linux.mount import list_mounts
from lowsuper.network.namespace import has_link
from lowsuper.process import exposure
from lowsuper.process.plan import build_environment
from lowsuper.process.user import missing_caps_problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from lowsuper.check.facts import HostFacts as RealFacts
    from lowsuper.check.problems import SystemFacts
    from lowsuper.config.read.requests import InputFile
    from lowsuper.core.spec.model import MasterSpec


USAGE = """Usage: lowsuper check [--json] [--exec] [--strict] FILE... [--OPTION VALUE]...

Validate a configuration, including its users, groups, directories and programs.
No daemon is started.

  --json    print the result as JSON
  --exec    run the commands in @(exec://...) substitutions
  --strict  treat unknown options as errors

Exit status: 0 if there are no errors, otherwise 78.
"""


def main(argv: Sequence[str]) -> int:
    """Run `lowsuper check` with the arguments after the subcommand; return the exit code."""
    options, config_args = split_known(argv, (HELP, OptionSpec("json"), OptionSpec("exec")))
    if not config_args or "help" in options:
        stdio.write(USAGE, 1 if options else 2)
        return 0 if "help" in options else EXIT_INTERNAL_ERROR
    spec, problems = read_and_check(config_args, runs_commands="exec" in options)
    if "json" in options:
        text = format_json(problems, spec) + "\n"
    else:
        text = "".join(format_problem(problem) + "\n" for problem in problems)
        text += _summarize(config_args, spec, problems)
    stdio.write(text.encode("utf-8", "replace").decode())
    return EXIT_CONFIG if any(problem.is_error for problem in problems) else 0


def _summarize(
    args: Sequence[str], spec: MasterSpec | None, problems: Sequence[ConfigProblem]
) -> str:
    errors = sum(problem.is_error for problem in problems)
    counts = f"{_count(errors, 'error')}, {_count(len(problems) - errors, 'warning')}"
    if spec is None:
        return f"{COMMAND_LINE if args[0].startswith('-') else args[0]}: {counts}\n"
    return f"{spec.name}: {_count(len(spec.daemons), 'daemon')}, {counts}\n"


def _count(number: int, noun: str) -> str:
    return f"{number or 'no'} {noun}{'' if number == 1 else 's'}"


def read_and_check(
    args: Sequence[str], *, runs_commands: bool
) -> tuple[MasterSpec | None, Sequence[ConfigProblem]]:
    """Load and validate a configuration; return the possibly partial spec and all problems."""
    inputs: list[InputFile] = []
    try:
        spec: MasterSpec | None = load_config(
            args, os.environ, runs_commands=runs_commands, inputs=inputs
        )
        problems = list(spec.notices if spec else ())
    except ConfigError as error:
        spec, problems = error.spec, list(error.problems)
    if spec is not None and uses_images(spec):
        from lowsuper.check.images import check_images, shared_mount_warnings

        problems += shared_mount_warnings(spec)
        spec, image_problems = check_images(spec)
        problems += image_problems
    if spec is not None:
        problems += exposure.check_inputs(spec, inputs) + exposure.check_daemons(spec, spec.daemons)
        problems += exposure.check_files(spec)
        facts = machine.HostFacts(build_environment(os.environ, spec.env).variables)
        reported = {(problem.origin, problem.reason) for problem in problems}
        invalid_origins = {problem.origin for problem in problems if problem.is_error}
        found = _check_host(spec, facts) if spec.jail is None else _check_with_jail(spec, facts)
        if spec.caps or any(daemon.caps for daemon in spec.daemons):
            found += _check_capabilities(spec)
        found += timing_warnings(spec)
        if any(daemon.devices for daemon in spec.daemons):
            found = check_devices(spec, found)
        if spec.legions:
            found += _check_legion_support(spec)
        # In a container, even root may be unable to raise a hard limit.
        if os.geteuid() or any(daemon.limits for daemon in spec.daemons):
            found += _check_privileges(spec, facts)
        if spec.machine is not None and not machine.is_booted_by_lowsuper():
            found = [_downgrade_to_warning(each) for each in found]
        problems += [
            each
            for each in found
            if each.origin not in invalid_origins and (each.origin, each.reason) not in reported
        ]
        if not spec.daemons and spec.machine is None:
            problems = _add_no_daemon_error(spec, problems)
    return spec, sort_problems(problems)


def _check_privileges(spec: MasterSpec, facts: RealFacts) -> list[ConfigProblem]:
    """Return warnings about settings that need privileges the current user lacks."""

    def check_writable(path: str) -> str:
        path = os.path.abspath(path)
        return facts.check_writable(path if os.path.exists(path) else os.path.dirname(path), None)

    return list(privilege_warnings(spec, read_privileges(), check_writable))


def _add_no_daemon_error(
    spec: MasterSpec, problems: Sequence[ConfigProblem]
) -> list[ConfigProblem]:
    """Return the problems with a final error added for a configuration without daemons."""
    existing = [each for each in problems if each.reason.startswith(NO_DAEMON)]
    others = [each for each in problems if each not in existing]
    if existing:
        return [*others, existing[0].replace(is_error=True)]
    if any(problem.is_error or problem.advice == EXEC_ADVICE for problem in problems):
        return others  # the part that could not be read may define daemons
    origin = ConfigOrigin(spec.files[0] if spec.files else "command line", 0, "", "")
    return [*others, ConfigProblem(origin, NO_DAEMON, advice=DAEMON_ADVICE)]


def _check_capabilities(spec: MasterSpec) -> list[ConfigProblem]:
    """Return errors for configured capabilities that are unavailable on this host."""
    missing = find_unavailable(spec.caps or ())
    found = [missing_caps_problem(spec, missing)] if missing else []
    for daemon in spec.daemons:
        if daemon.caps != spec.caps:
            found += host_support.check_capabilities(daemon)
    return found


def _check_legion_support(spec: MasterSpec) -> list[ConfigProblem]:
    """Return problems for legions whose libraries, ciphers or TLS files are unusable."""
    from lowsuper.check.libraries import etcd3gw_warnings
    from lowsuper.legion.etcd.driver import require_etcd_client
    from lowsuper.legion.etcd.tls import check_tls_files

    disable_unused_legacy_provider(each.cipher for each in spec.legions)
    found = []
    for legion in spec.legions:
        try:
            if legion.etcd is None:
                create_cipher(legion)
            else:
                found += etcd3gw_warnings(legion.origin)
                require_etcd_client(legion)
                if spec.jail is None or not spec.jail.has_separate_root:
                    # The master may have more privileges than this process.
                    found += check_tls_files(legion, must_open=False)
        except UnsupportedError as error:
            found.append(ConfigProblem(legion.origin, str(error)))
    return found


def _downgrade_to_warning(problem: ConfigProblem) -> ConfigProblem:
    """Downgrade an error to a warning, for a configuration that targets another system."""
    if not problem.is_error:
        return problem
    return problem.replace(
        advice="the problem may not exist on the system that boots this configuration",
        is_error=False,
    )


def _check_host(spec: MasterSpec, facts: SystemFacts) -> list[ConfigProblem]:
    """Check a configuration without a jail."""
    return [*find_problems(spec, facts), *effect_warnings(spec, facts)]


def _check_with_jail(spec: MasterSpec, host_facts: SystemFacts) -> list[ConfigProblem]:
    """Check a configuration with a jail, both on the host and inside the jail's root."""
    assert spec.jail is not None
    found = find_jail_problems(spec, os.path.exists, tuple(list_mounts()))
    found += find_jail_refusals(spec)
    if spec.jail.needs_network_setup or spec.jail.netns is not None:
        found += find_network_problems(spec, os.path.exists, has_link, _can_import)
    if spec.jail.users is not None:
        found += find_user_problems(spec, read_privileges())
    outer, inner = split_jailed(spec)
    inner = inner.replace(control_owner=None, control_allow=())  # they name users of the host
    found += find_problems(outer, host_facts)
    facts = host_facts
    if not spec.jail.has_separate_root:
        found += find_problems(inner, host_facts)
    elif spec.jail.root is not None and host_facts.is_directory(spec.jail.root):
        facts = JailSystemFacts(build_environment(os.environ, inner.env).variables, spec.jail)
        found += find_problems(inner, facts)
    return [*found, *effect_warnings(spec, facts)]


def _can_import(name: str) -> bool:
    return find_spec(name) is not None


def sort_problems(problems: Sequence[ConfigProblem]) -> list[ConfigProblem]:
    """Sort problems by file and line, with warnings before errors."""
    files = {file: n for n, file in enumerate(dict.fromkeys(each.origin.file for each in problems))}
    return sorted(
        problems, key=lambda each: (each.is_error, files[each.origin.file], each.origin.line)
    )
