"""Record in the cache which images each configuration last used, so that `prune` can keep them.

A record is a JSON object with the configuration `file`, the digests of its `images`, and those of
them that it has `pinned`, that is, named only by digest.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from zlib import crc32

from lowsuper.config.daemon.images import IMAGE_ROOT, split_digest
from lowsuper.core.base import jsonline
from lowsuper.core.base.record import Record
from lowsuper.image.cache import ImageCache
from lowsuper.linux import proc
lazy from lowsuper.core.spec.model import MasterSpec


class Usage(Record):
    """The record of one configuration."""

    path: str  # of the record
    file: str
    images: tuple[str, ...]
    pinned: tuple[str, ...]


def record_usage(spec: MasterSpec) -> None:
    """Replace the record of a master's configuration if it has changed, or raise OSError."""
    images = set[str]()
    tagged = set[str]()
    cache = ImageCache(spec.image_dir)
    for each in (*spec.daemons, spec.jail):
        if each is not None and each.image and each.root and each.root != IMAGE_ROOT:
            cache, digest = ImageCache.containing(each.root)
            images.add(digest)
            if not split_digest(each.image)[1]:
                tagged.add(digest)
    file = spec.files[0] if spec.files else ""
    # Concurrent runs of a file have generated names, which must not each leave a record.
    names = [x.value for x in spec.origins if x.key == "instance" and x.file != "run"]
    key = os.fsencode("\0".join((file or spec.name, *names)))
    path = f"{cache.directory}/configurations/{crc32(key):08x}"
    record = {"file": file, "images": sorted(images), "pinned": sorted(images - tagged)}
    text = jsonline.encode(record)
    with suppress(FileNotFoundError):
        if proc.read_file(path) == text:
            return
    with suppress(FileExistsError):
        os.mkdir(os.path.dirname(path), 0o700)  # missing after a live upgrade
    with open(f"{path}.new", "wb") as output:  # without fsync(2), which would block the master
        output.write(os.fsencode(text))
    os.rename(output.name, path)


def list_usage(cache: ImageCache) -> Iterator[Usage]:
    """Yield the valid records."""
    directory = f"{cache.directory}/configurations"
    names = os.listdir(directory) if os.path.isdir(directory) else ()
    for path in filter(os.path.isfile, (f"{directory}/{name}" for name in names)):
        with suppress(OSError, ValueError, KeyError, TypeError):
            record = jsonline.decode(proc.read_file(path))
            images, pinned = (tuple(map(str, record[key])) for key in ("images", "pinned"))
            yield Usage(path, str(record["file"]), images, pinned)


def is_wanted(
    cache: ImageCache, digest: str, references: Sequence[str], *, counts_stopped: bool
) -> bool:
    """Return whether a stopped master has used an image, or a master will switch to it."""
    records = list(list_usage(cache))
    existing = [each for each in records if counts_stopped and os.path.exists(each.file)]

    def will_update(earlier: str) -> bool:
        is_running = cache.is_used(earlier)
        users = [each for each in (records if is_running else existing) if earlier in each.images]
        # A master of an earlier release has no record.
        return any(earlier not in each.pinned for each in users) if users else is_running

    return any(digest in each.images for each in existing) or any(
        will_update(earlier) for each in references for earlier in cache.list_earlier(each)
    )


def remove_stale_usage(cache: ImageCache) -> None:
    """Delete the records that name no cached image any more."""
    images = cache.list_images().keys()
    for each in list_usage(cache):
        if images.isdisjoint(each.images):
            with suppress(FileNotFoundError):
                os.unlink(each.path)
