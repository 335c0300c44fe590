"""Decide whether a line sets a lowsuper option or a placeholder of the same name.

To uWSGI, every name that it does not know is a placeholder. An option that lowsuper adds must not
change the meaning of such a file, so it yields to a configuration that refers to its name.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from lowsuper.config.instance import options
from lowsuper.core.base.units import parse_bool, strip_comment
from lowsuper.core.spec.model import uses_images
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.option import Option, RawConfig
lazy from lowsuper.core.base.errors import ConfigError

_DUAL = """
control-allow control-mode control-owner control-socket exit-when-done ignore-options image-dir
instance keep-caps kill-domain legion-etcd legion-etcd-ca legion-etcd-cert legion-etcd-key
legion-etcd-user legion-etcd-valor legion-link legion-nopreempt legion-secret-next legion-user
log-backups log-max-age metrics namespace-hide-mounts namespace-image namespace-net-link
namespace-overlay namespace-publish namespace-readonly namespace-seccomp namespace-standard-mounts
namespace-tmpfs namespace-user on-failure run-env runtime-dir state-dir touch-settle
"""
DUAL = frozenset(_DUAL.split())
"""The options that releases up to 0.3.0 applied even if a file referred to them.

Files depend on that, so these yield only where the option would be rejected. Never add a name.
"""


def is_reserved(name: str) -> bool:
    """Return whether a name is an option even if `declare-option` declares it."""
    is_own = options.is_extension(name) and options.find_row(name) is not None
    return options.normalize(name) in DUAL if is_own else options.is_option(name)


def mark_referenced(config: RawConfig) -> RawConfig:
    """Turn the lowsuper options that the configuration refers to into placeholders."""
    found = _select_extensions(each for each in config.options if each.name in config.mentioned)
    return _mark(config, {each: "also used as a placeholder" for each in found if _yields(each)})


def mark_rejected(config: RawConfig, error: ConfigError) -> RawConfig | None:
    """Turn the referenced options that caused `error` into placeholders; None if there are none."""
    reasons = {
        (each.origin.file, each.origin.line, options.name_in_key(each.origin.key)): each.reason
        for each in error.problems
        if each.is_error
    }
    has_image = error.spec is not None and uses_images(error.spec)
    rejected = {}
    for option in _select_extensions(config.options):
        name = options.normalize(option.name)
        may_yield = not has_image if name == "image-dir" else option.name in config.mentioned
        if may_yield and (reason := reasons.get((option.origin.file, option.origin.line, name))):
            rejected[option] = reason
    return _mark(config, rejected) if rejected else None


def _select_extensions(candidates: Iterable[Option]) -> list[Option]:
    return [
        each
        for each in candidates
        if not (each.daemon or each.placeholder or each.base)
        and options.find_row(each.name) is not None
        and options.is_extension(each.name)
    ]


def _yields(option: Option) -> bool:
    """Return whether a referenced option is a placeholder even if it would cause no error."""
    name = options.normalize(option.name)
    if name not in DUAL:
        return True
    # An invalid flag is only a warning, and `run-env` is checked only by `lowsuper run`.
    if options.NAMES[name].is_flag:
        try:
            parse_bool(strip_comment(option.value))
        except ValueError:
            return True
    return name == "run-env" and "=" not in option.value


def _mark(config: RawConfig, reasons: Mapping[Option, str]) -> RawConfig:
    """Mark options as placeholders; warn if that may weaken a jail or hide a mistake."""
    if not reasons:
        return config
    advice = "to define a placeholder without this warning, use set-ph"
    warnings = (
        ConfigProblem(option.origin, f"{reason}; option ignored", advice=advice, is_error=False)
        for option, reason in reasons.items()
        if option.name not in config.mentioned
        or options.NAMES[options.normalize(option.name)].target == options.JAIL
    )
    marked = (
        each.replace(placeholder=True) if each in reasons else each for each in config.options
    )
    return config.replace(options=tuple(marked), problems=(*config.problems, *warnings))
