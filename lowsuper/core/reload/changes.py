"""Comparison of two configurations, for `diff`, `apply` and reload."""

from __future__ import annotations

from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.record import Record
from lowsuper.core.spec.model import differs_only_in_health, generation_of, is_alias, is_scheduled
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec

_IGNORED_FIELDS = ("name", "files", "empty", "cut_off", "daemons", "notices", "origins")

_IMAGE_FIELDS = (
    *("command", "stop_signal", "user", "group", "chdir", "root", "namespaces"),
    *("seccomp", "quick_restart", "standard_mounts", "bounding_caps", "image_env", "image_ids"),
)
"""Daemon fields that are unknown in a preview if the image is not cached."""


def reject_emptied_files(before: MasterSpec, after: MasterSpec) -> MasterSpec:
    """Return the new configuration, unless one of its files has become empty.

    A file is briefly empty while cp(1) or an editor writes it, and stays empty on a full disk.
    Loading it would stop all daemons that it defined. A file with no section that lowsuper reads,
    such as the error page of a download, counts as empty.

    Raises:
        ConfigError: The main file or a previously loaded file is newly empty.
    """
    previous = {*before.files, *after.files[:1]} - {*before.empty}
    # Earlier releases only warned about a file without a section. Such a file may stay as it is.
    warned = {each.origin.value.rpartition("/")[2] for each in before.notices}
    emptied = [x for x in after.empty if x in previous and x.rpartition("/")[2] not in warned]
    if emptied:
        reason = "empty file: loading it would stop the daemons that it previously defined"
        advice = (
            "the file has no setting that lowsuper reads; restore it, or leave only a comment "
            "line if this is intended"
        )
        raise ConfigError(
            [
                ConfigProblem(ConfigOrigin(path, 0, "", ""), reason, advice=advice)
                for path in emptied
            ]
        )
    return after


class FieldChange(Record):
    """The old and new value of a changed field."""

    daemon: str  # "": a master setting
    field: str
    old: object
    new: object


class ConfigDiff(Record):
    """The differences between two configurations, by daemon name and field name."""

    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()
    changed: tuple[tuple[str, tuple[str, ...]], ...] = ()  # (daemon, its own changed fields)
    master: tuple[str, ...] = ()  # changed fields of the master
    values: tuple[FieldChange, ...] = ()  # one entry per changed field
    updated_in_place: tuple[str, ...] = ()  # changed daemons that need no restart
    uncached: tuple[str, ...] = ()  # images whose effect is unknown until they are fetched
    returning: tuple[str, ...] = ()  # added daemons that are still running as configured

    def __bool__(self) -> bool:
        """Whether anything differs."""
        return bool(self.added or self.removed or self.changed or self.master)

    @property
    def restarted(self) -> tuple[str, ...]:
        """The changed daemons that must be restarted."""
        in_place = frozenset(self.updated_in_place)
        return tuple(name for name, _ in self.changed if name not in in_place)

    @property
    def new_dependencies(self) -> tuple[tuple[str, str], ...]:
        """Each changed daemon with each dependency that it has gained."""
        return self._find_edges(("requires", "wants", "after"), is_new=True)

    @property
    def dropped_requirements(self) -> tuple[tuple[str, str], ...]:
        """Each changed daemon with each daemon or replica set that it no longer requires."""
        return self._find_edges(("requires",), is_new=False)

    def _find_edges(self, fields: tuple[str, ...], *, is_new: bool) -> tuple[tuple[str, str], ...]:
        return tuple(
            (each.daemon, name)
            for each in self.values
            if each.field in fields and isinstance(each.old, tuple) and isinstance(each.new, tuple)
            for name in sorted({*each.new} - {*each.old} if is_new else {*each.old} - {*each.new})
        )


def compare(before: MasterSpec, started: Mapping[str, DaemonSpec], after: MasterSpec) -> ConfigDiff:
    """Compare a new configuration with the one that is running.

    Args:
        before: The active configuration.
        started: The specification that each daemon was last started with, by name.
        after: The new configuration, with daemon names assigned by `keep_names`.
    """
    is_uncached = bool(after.jail and after.jail.image and not after.jail.image_env)
    if is_uncached:
        after = after.replace(chdir=after.chdir or before.chdir)
    master = tuple(
        field
        for field in before.__match_args__
        if field not in _IGNORED_FIELDS
        and _comparable_value(before, field) != _comparable_value(after, field)
    )
    configured = {daemon.name: daemon for daemon in after.daemons}
    previous = {daemon.name for daemon in before.daemons}
    changed, updated_in_place = [], []
    values = [
        FieldChange("", each, _comparable_value(before, each), _comparable_value(after, each))
        for each in master
    ]
    old_instances = _find_old_instances(started)
    current, wanted = generation_of(before), generation_of(after)
    for name, daemon in configured.items():
        if name not in previous:
            continue
        for old in (*old_instances.get(name, ()), started.get(name, daemon)):
            fields = _changed_fields(old, daemon)
            if is_uncached:
                fields = tuple(each for each in fields if each not in _IMAGE_FIELDS)
            is_outdated = (old.generation or current) != wanted or "jail" in master
            if fields or is_outdated:
                break
        else:
            continue
        values += [FieldChange(name, x, getattr(old, x), getattr(daemon, x)) for x in fields]
        changed.append((name, fields))
        stays_scheduled = is_scheduled(old) and is_scheduled(daemon)
        is_adjusted = not is_outdated and name not in old_instances
        if stays_scheduled or (is_adjusted and differs_only_in_health(old, daemon)):
            updated_in_place.append(name)
    images = [each.image for each in after.daemons if not each.image_ids]
    if after.jail and after.jail.image:
        images = [after.jail.image] if is_uncached else []
    added = tuple(name for name in configured if name not in previous)
    # A daemon that an earlier apply has removed may still be serving; see `find_replacements`.
    present = (
        *(x.name for x in before.daemons),
        *(n for n, x in started.items() if not is_alias(x)),
    )
    return ConfigDiff(
        added,
        tuple(name for name in dict.fromkeys(present) if name not in configured),
        tuple(changed),
        master,
        tuple(values),
        tuple(updated_in_place),
        tuple(dict.fromkeys(filter(None, images))),
        tuple(
            name
            for name in added
            if name in started
            and not _changed_fields(started[name], configured[name])
            and (started[name].generation or current) == wanted
        ),
    )


def _find_old_instances(started: Mapping[str, DaemonSpec]) -> dict[str, list[DaemonSpec]]:
    """Return the specifications that the old instances of each daemon were started with."""
    found: dict[str, list[DaemonSpec]] = {}
    for each in started.values():
        if each.original is not None and not is_scheduled(each):
            original = each.original.replace(generation=each.original.generation or each.generation)
            found.setdefault(original.name, []).append(original)
    return found


def find_former_dependencies(
    started: Iterable[DaemonSpec], after: MasterSpec
) -> tuple[tuple[str, str], ...]:
    """Return each daemon with each dependency that it was started with and no longer has."""
    configured = {each.name: (*each.requires, *each.wants, *each.after) for each in after.daemons}
    return tuple(
        (each.name, node)
        for each in started
        for node in (*each.requires, *each.wants, *each.after)
        if node not in configured.get(each.name, ()) and node not in each.devices
    )


def changes_legions(before: MasterSpec, after: MasterSpec) -> bool:
    """Return whether a new configuration makes this node leave its legions and join them again."""
    return any(
        _comparable_value(before, field) != _comparable_value(after, field)
        for field in ("legions", "legion_user")
    )


def _comparable_value(spec: MasterSpec, field: str) -> object:
    """Return a field's value for comparison, ignoring the line numbers of hooks and legions."""
    if field == "legions":
        return tuple(each.settings for each in spec.legions)
    if field != "hooks":
        return getattr(spec, field)
    return tuple(hook.replace(origin=hook.origin.replace(line=0, value="")) for hook in spec.hooks)


def _changed_fields(before: DaemonSpec, after: DaemonSpec) -> tuple[str, ...]:
    """Return the names of the fields that differ, ignoring `origin` and `stem`."""
    if before is after or before.replace(origin=after.origin, stem=after.stem) == after:
        return ()  # fast path: most daemons are unchanged
    if before.origin.key == after.origin.key == "link":
        return ()  # a generated DHCP client differs only by release, and a restart drops its lease
    unknown = _IMAGE_FIELDS if after.image and not after.image_ids else ()
    return tuple(
        field
        for field in before.__match_args__
        if field not in ("origin", "stem", "generation", "original", "devices", *unknown)
        and getattr(before, field) != getattr(after, field)
    )
