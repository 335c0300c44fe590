"""Which mounts need others, and which hide others. Nothing here does any I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from lowsuper.core.spec.devices import is_within
from lowsuper.core.spec.fsck import ROOT, is_read_only
lazy from lowsuper.core.spec.fsck import AnyMount
lazy from lowsuper.linux.proc import MountInfo


def order_mounts(mounts: Iterable[AnyMount]) -> tuple[AnyMount, ...]:
    """Keep the given order, except that a mount follows those that would cover it."""
    ordered: list[AnyMount] = []
    for mount in mounts:
        if mount.target == ROOT and is_read_only(mount):
            ordered.append(mount)  # the earlier ones may have to create their mount points
            continue
        staying: list[AnyMount] = []
        following: list[AnyMount] = []
        for earlier in ordered:
            is_inner = _is_below(earlier, mount) and not uses(mount, earlier)
            if is_inner or any(_needs(earlier, each) for each in following):
                following.append(earlier)
            else:
                staying.append(earlier)
        ordered = [*staying, mount, *following]
    return tuple(ordered)


def find_parents(mount: AnyMount, mounts: Sequence[AnyMount]) -> list[AnyMount]:
    """Return the earlier mounts, other than the root, that a mount needs."""
    parents = []
    for other in mounts:
        if other.target == mount.target:
            break
        if other.target != "/" and _needs(mount, other):
            parents.append(other)
    return parents


def list_views(mount: AnyMount, mounts: Sequence[AnyMount]) -> list[AnyMount]:
    """Return the later mounts that show a mount's files elsewhere, such as bind mounts."""
    found = [mount]
    for index in range(mounts.index(mount) + 1, len(mounts)):
        other = mounts[index]
        if any(_find_holder(path, mounts[:index]) in found for path in _list_shown(other)):
            found.append(other)
    return found[1:]


def list_layers(overlay: AnyMount, mounts: Sequence[AnyMount]) -> list[AnyMount]:
    """Return the earlier mounts that hold the directories of an overlay."""
    earlier = mounts[: mounts.index(overlay)]
    paths = (path for path in _list_shown(overlay) if path.startswith("/"))
    return [holder for path in paths if (holder := _find_holder(path, earlier)) is not None]


def _list_shown(mount: AnyMount) -> Sequence[str]:
    """Return the paths whose files a mount shows."""
    if mount.target == ROOT:
        return ()
    if mount.fstype == "overlay":
        return _list_paths(mount)
    # A path in the options of any other type, such as a share's password file, is read only once.
    return (mount.source,)


def _find_holder(path: str, mounts: Sequence[AnyMount]) -> AnyMount | None:
    """Return the mount that a path is on, which is the nearest one above it."""
    above = [each for each in mounts if is_within(path, each.target)]
    return max(reversed(above), key=lambda each: len(each.target), default=None)


def _list_paths(mount: AnyMount) -> Sequence[str]:
    """Return a mount's source, and the words of its options, any of which may be a path."""
    options = mount.data.replace("=", ",").replace(":", ",").split(",")
    return (mount.source, *options)


def is_underlay(mount: AnyMount, mounts: Sequence[AnyMount]) -> bool:
    """Return whether a mount is meant to be covered, by an overlay that keeps its files there."""
    return any(_is_below(mount, other) and uses(other, mount) for other in mounts)


def uses(mount: AnyMount, other: AnyMount) -> bool:
    """Return whether a mount's source or one of its overlay directories is on another mount."""
    paths = _list_paths(mount)
    return mount.target != "/" and any(is_within(path, other.target) for path in paths)


def _needs(mount: AnyMount, other: AnyMount) -> bool:
    return is_within(mount.target, other.target) or uses(mount, other)


def _is_below(mount: AnyMount, other: AnyMount) -> bool:
    return mount.target != other.target and is_within(mount.target, other.target)


def list_visible(table: Sequence[MountInfo]) -> list[MountInfo]:
    """Return the entries of a mount table that no mount on a directory above them hides."""
    by_id = {each.mount_id: each for each in table}
    places = {(each.parent_id, each.mount_point) for each in table}

    def is_covered(mount: MountInfo) -> bool:
        above = mount.mount_point
        while above := above.rpartition("/")[0]:
            if (mount.parent_id, above) in places:
                return True
        parent = by_id.get(mount.parent_id, mount)
        return parent is not mount and is_covered(parent)

    return [each for each in table if not is_covered(each)]
