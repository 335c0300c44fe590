"""Lets a new master avoid the release of a deployment that has never reached a verdict.

Such a deployment has left its mark beside the link; see `linux.paths.staging`. The master then
reads through that mark, until a program switches the link again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress

from lowsuper.control.disabled_record import find_record
from lowsuper.core.base.errors import ConfigError, LowsuperError
from lowsuper.linux.paths import staging
from lowsuper.master.release_record import load_known
from lowsuper.process.release import list_links
from lowsuper.process.user import resolve_master
lazy from lowsuper.check.release_links import find_on_host
lazy from lowsuper.control.instance_lock import InstanceLock
lazy from lowsuper.core.report.releases import KnownRelease
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.master.config_loader import ConfigLoader


def load_previous(loader: ConfigLoader, error: ConfigError) -> MasterSpec:
    """Return the previous release's configuration after an error in that of an unfinished one.

    `avoid_interrupted` must follow, because only a configuration leads to the closed marks.

    Raises:
        ConfigError: `error`, if there is no such configuration.
    """
    if follow_open(_list_input_marks(loader, error.unread), {}):
        loader.follows_marks = True
        with suppress(LowsuperError):
            return loader.load()
    raise error


def avoid_interrupted(spec: MasterSpec, loader: ConfigLoader, lock: InstanceLock) -> MasterSpec:
    """Return the configuration with which a master starts. It may be in the release itself."""
    marks = {*staging.interrupted, *list_marks(spec), *_list_input_marks(loader)}
    if not marks:
        return spec
    staging.interrupted.clear()  # `load_previous` has taken every mark for open
    identity = None if spec.jail is not None else resolve_master(spec)
    name = lock.persistent_name(spec, loader.start_directory, loader.arguments)
    record = find_record(spec, name, None if identity is None else identity.uid)
    is_previous = loader.follows_marks
    if follow_open(marks, load_known(record)):
        loader.follows_marks = True
        with suppress(LowsuperError):
            previous = loader.load()
            if previous.daemons:  # standard input cannot be read twice
                return previous
        # The files no longer suit the previous release, and an untried one is better than none.
        staging.interrupted.update(dict.fromkeys(staging.interrupted, False))
        loader.guard_paths(spec)
    return loader.load() if is_previous else spec


def _list_input_marks(loader: ConfigLoader, unread: Iterable[str] = ()) -> Iterator[str]:
    """Yield the token of each marked link through which the configuration was read."""
    for path in (*(each.path for each in loader.inputs), *unread):
        yield from staging.list_marks_on(path)


def list_marks(spec: MasterSpec) -> Iterator[str]:
    """Yield the token of each link that has a mark. For a process outside any jail."""
    links = list_links(spec)
    if spec.jail is not None and spec.jail.has_separate_root:
        links = find_on_host(spec, links)
    return filter(None, map(staging.find_mark, links))


def follow_open(marks: Iterable[str], known: Mapping[str, KnownRelease]) -> bool:
    """Read through those marks that no master has closed; return whether there is a new one."""
    closed = {each.closed for each in known.values()}
    new = set(marks) - closed - staging.interrupted.keys()
    staging.interrupted.update(dict.fromkeys(new, True))
    return bool(new)
