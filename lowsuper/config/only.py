"""Check the names of `--only`, which belongs to the command line and is no key of a file.

The choice also covers daemons that are added later. The others must still be valid. Their `listen`
sockets are opened at their first start, unless the master changes its user.
"""

from __future__ import annotations

from lowsuper.config.read.expand import suggest
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.wildcards import has_pattern
from lowsuper.core.spec.index import index_of
from lowsuper.core.spec.values import COMMAND_LINE, ConfigOrigin, ConfigProblem
lazy from lowsuper.core.spec.model import MasterSpec

_MAX_LISTED = 10


def add_only(spec: MasterSpec, names: tuple[str, ...], *, is_reload: bool) -> MasterSpec:
    """Return the configuration with the names of `--only`.

    Raises:
        ConfigError: A name matches no daemon. For a running master that is only a warning, because
            its command line cannot be corrected.
    """
    unknown = [name for name in names if not index_of(spec).find_matching(name)]
    problems = [_describe_unknown(spec, name, is_reload=is_reload) for name in unknown]
    if problems and not is_reload:
        raise ConfigError([*spec.notices, *problems], spec)
    return spec.replace(only=names, notices=(*spec.notices, *problems))


def _describe_unknown(spec: MasterSpec, name: str, *, is_reload: bool) -> ConfigProblem:
    known = sorted({word for each in spec.daemons for word in (each.name, *each.groups)})
    if is_reload:
        advice = "if it has another name now, use lowsuper start"
    elif not known:
        advice = "name a configuration file that has daemons"
    else:
        more = ", ..." if len(known) > _MAX_LISTED else ""
        advice = suggest(name, known) or f"choose from {', '.join(known[:_MAX_LISTED])}{more}"
    reason = "no daemon matches" if has_pattern(name) else "unknown daemon or group"
    origin = ConfigOrigin(COMMAND_LINE, 0, "--only", name)
    return ConfigProblem(origin, reason, advice=advice, is_error=not is_reload)
