"""Find the variables of the master's environment that a configuration uses.

`apply` and `diff` compare them with the caller's, which have no effect on a running master.
"""

from __future__ import annotations

from collections.abc import Mapping

from lowsuper.config.edition.env import list_marked
from lowsuper.core.spec.fingerprints import UNSET, fingerprint
lazy from lowsuper.config.read.option import RawConfig
lazy from lowsuper.core.spec import template
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec


def add_used_variables(
    spec: MasterSpec, config: RawConfig, environ: Mapping[str, str]
) -> MasterSpec:
    """Return a specification with its `variables` and `overridden`."""
    names = {name for daemon in spec.daemons for name in _find_inherited(daemon)}
    names.difference_update(each.name for each in spec.env)
    for option in config.options:
        # The specification has these only in their expanded form.
        if option.name == "env" and not option.daemon:
            names.update(list_marked(option.value))
    inherited = {**config.included.exported, **environ}
    values = {name: inherited.get(name) for name in names} | dict(config.variables)
    variables = (
        (name, UNSET if value is None else fingerprint(value))
        for name, value in values.items()
        if name.isidentifier()  # otherwise $(...) is a command for the shell
    )
    return spec.replace(variables=tuple(sorted(variables)), overridden=config.included.overridden)


def _find_inherited(daemon: DaemonSpec) -> set[str]:
    """Return the variables that a daemon expands at its start, and that `env` does not set."""
    texts = [each.value or "" for each in daemon.env if each.expands]
    texts += (daemon.command.text, *daemon.pre_start)
    names = {name for text in texts for name in template.list_variables(text)}
    names.difference_update(
        each.name
        for each in daemon.env
        if each.name not in template.list_variables(each.value or "")
    )
    for each in (*daemon.env_default, *daemon.env_expand):
        names.update([each.name] if each.value is None else template.list_variables(each.value))
    return names
