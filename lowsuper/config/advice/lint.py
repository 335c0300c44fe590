"""The warnings that only `lowsuper check` shows.

Each concerns a configuration that may be just as its author meant it. A master would repeat the
warning at every start, and so send mail from cron.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress

from lowsuper.config.read import repeated
from lowsuper.config.read.ini import DAEMON_PREFIX
from lowsuper.config.read.requests import CheckPath, FileContents, ReadFile, ResolvePath, join_path
from lowsuper.core.spec.replicas import replica_set_of
from lowsuper.core.spec.values import CONNECTING_PROBES, ConfigOrigin, ConfigProblem
lazy from lowsuper.config.read.ini import ParsedFile
lazy from lowsuper.config.read.option import RawConfig
lazy from lowsuper.config.read.requests import RequestGenerator
lazy from lowsuper.core.spec.dotenv import DotenvError, read_definitions
lazy from lowsuper.core.spec.model import MasterSpec

_MAX_NAMES = 3


def add_warnings(
    spec: MasterSpec, config: RawConfig, environ: Mapping[str, str]
) -> RequestGenerator[MasterSpec]:
    """Return a specification with these warnings among its notices."""
    warnings = [*_find_repeated_probes(config.parsed), *_find_halved_dollars(config)]
    warnings += _find_shared_ready(spec)
    for path in spec.dotenv_files:
        warnings += yield from _find_hidden_values(spec, path, environ)
    return spec.replace(notices=(*spec.notices, *warnings))


def _find_repeated_probes(files: Mapping[str, ParsedFile]) -> Iterator[ConfigProblem]:
    """Report each probe that replaces another one in edition 1, where that is no error."""
    for path, parsed in files.items():
        for line, earlier in repeated.find_repeated(parsed):
            if line.base or line.key not in ("ready", "health"):
                continue
            reason, advice = repeated.describe(line, earlier)
            name = line.section.removeprefix(DAEMON_PREFIX).strip()
            origin = line.locate(path).replace(value="")  # it can include a secret
            yield ConfigProblem(origin, reason, name, advice, is_error=False)


def _find_shared_ready(spec: MasterSpec) -> Iterator[ConfigProblem]:
    """Report replicas that bind one address themselves. With SO_REUSEPORT, that can work."""
    reason = "the replicas share this address, so one of them makes all ready"
    advice = "give each replica an address with %(replica), or use ready = log:REGEX or notify"
    first: dict[str, object] = {}
    for daemon in spec.daemons:
        ready = daemon.ready
        if not (daemon.replica and ready and ready.kind in CONNECTING_PROBES) or daemon.listen:
            continue
        if "net" in daemon.namespaces or (ready.kind == "unix" and daemon.image):
            continue  # each replica has its own
        address = ready, daemon.network, daemon.netns, ready.kind == "unix" and daemon.chdir
        name = replica_set_of(daemon) or daemon.name
        if first.setdefault(name, address) == address and daemon.replica == 2:
            yield ConfigProblem(daemon.origin.of_key("ready", ""), reason, name, advice, False)


def _find_halved_dollars(config: RawConfig) -> Iterator[ConfigProblem]:
    reason = "two dollar signs become one, as in Compose but not in most dotenv libraries"
    advice = "write the intended value in single quotes"
    for origin in config.included.halved:
        yield ConfigProblem(origin, reason, advice=advice, is_error=False)


def _find_hidden_values(
    spec: MasterSpec, file: str, environ: Mapping[str, str]
) -> RequestGenerator[list[ConfigProblem]]:
    """Report the values in FILE.local that lose to those of a `dotenv` file.

    An application's own dotenv library keeps every variable that is already set.
    """
    # Other files that the variables override, such as .env.testing, get no warning.
    path = f"{file}.local"
    # Frameworks do not read the local file in tests either.
    is_for_tests = any(f"{file}.{suffix}" in spec.dotenv_files for suffix in ("test", "testing"))
    if is_for_tests or not (yield CheckPath(path, "file")) or (yield from _is_read(spec, path)):
        return []
    source = yield ReadFile(path, is_trusted=True)
    local = {}
    if isinstance(source, FileContents):
        with suppress(DotenvError):  # its syntax is the application's
            for each in read_definitions(source.text, path, environ, spec.dotenv):
                local[each.name] = each.value
    chosen = {each.name for each in spec.env} | {each.partition("=")[0] for each in spec.exports}
    inherited = {each.name: each.value for each in spec.dotenv if each.name not in chosen}
    names = [name for name, value in local.items() if inherited.get(name, value) != value]
    if not names:
        return []
    listed = ", ".join(names[:_MAX_NAMES]) + (" and others" if names[_MAX_NAMES:] else "")
    reason = f"a program that loads this file itself keeps {listed} from dotenv instead"
    advice = "add a later dotenv line for this file, or use include-env, which passes nothing on"
    return [ConfigProblem(ConfigOrigin(path, 0, "", ""), reason, advice=advice, is_error=False)]


def _is_read(spec: MasterSpec, path: str) -> RequestGenerator[bool]:
    """Return whether a file is part of the configuration, or some daemon's `envfile`."""
    envfiles = {each.removeprefix("-") for daemon in spec.daemons for each in daemon.envfile}
    target = yield ResolvePath(path)
    for each in {*spec.files, *envfiles}:
        if (yield ResolvePath(join_path(spec.chdir or "", each))) == target:
            return True
    return False
