"""Share downloads and unpacked files between images.

The cache keeps each compressed layer, which skopeo then does not fetch, and snapshots: trees of
hard links that show an image as it was after one of its layers. A new root starts as a linked copy
of the highest snapshot that it has in common with a cached image. Nothing writes to a shared file:
umoci unlinks a file that a layer replaces, and containers write to an overlay.

A root is complete by itself, so a missing layer or snapshot only costs time. Containers do not see
the additional links; see `image.inodes`.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress

from lowsuper.image.cache import ImageError, lock, replace_file, unlock
from lowsuper.image.layout import BLOBS, select_layers
from lowsuper.image.tools import run_file_tool, run_tool
from lowsuper.linux.removal import remove_tree
lazy from lowsuper.image.cache import ImageCache
lazy from lowsuper.image.layout import Layer, Layout

SNAPSHOT_INTERVAL = 0.05
"""The least share of an image's size between snapshots, each of which copies all directories."""


class DamagedLayerError(ImageError):
    """Cached layers were damaged and have been deleted, so another pull can succeed."""


def offer_blobs(cache: ImageCache, scratch: str) -> None:
    """Link the cached layers into a new layout, where `prune` cannot delete them."""
    os.makedirs(f"{scratch}/{BLOBS}")
    for name in os.listdir(cache.layers):
        with suppress(OSError):  # a snapshot, or just pruned
            os.link(f"{cache.layers}/{name}", f"{scratch}/{BLOBS}/{name}")


def store(cache: ImageCache, layout: Layout, scratch: str) -> None:
    """Add the layers and new snapshots of an image whose root is in the cache."""
    names = "".join(f"{each.blob}\n{_snapshot_of(each)}\n" for each in layout.layers)
    replace_file(f"{cache.path_of(layout.digest)}/layers", names.encode(), scratch)
    for layer in layout.layers:
        with suppress(OSError):  # cached already
            os.link(f"{scratch}/{BLOBS}/{layer.blob}", f"{cache.layers}/{layer.blob}")
        with suppress(OSError):  # not taken, or a concurrent pull was faster
            os.rename(f"{scratch}/{_snapshot_of(layer)}", f"{cache.layers}/{_snapshot_of(layer)}")


def unpack(cache: ImageCache, layout: Layout, root: str, scratch: str, *, shares: bool) -> None:
    """Create an image's root. With `shares`, use snapshots, and leave new ones for `store`."""
    layers = layout.layers
    interval = SNAPSHOT_INTERVAL * sum(each.size for each in layers)
    pending = []
    size = 0
    for layer in layers[_restore_snapshot(cache, layers if shares else (), root) :]:
        pending.append(layer)
        size += layer.size
        if size >= interval or layer is layers[-1]:
            try:
                _apply(pending, root, scratch)
            except ImageError:
                _delete_damaged(cache, layers)
                raise
            if shares and size >= interval:
                _link_tree(root, f"{scratch}/{_snapshot_of(layer)}")
            pending = []
            size = 0


def _snapshot_of(layer: Layer) -> str:
    return f"{layer.chain}.snapshot"


def _restore_snapshot(cache: ImageCache, layers: Sequence[Layer], root: str) -> int:
    """Create `root` from the highest cached snapshot; return the number of layers in that."""
    for count in range(len(layers), 0, -1):
        snapshot = f"{cache.layers}/{_snapshot_of(layers[count - 1])}"
        if (fd := lock(snapshot, fcntl.LOCK_SH)) >= 0:
            try:
                _link_tree(snapshot, root)
            finally:
                unlock(fd)
            return count
    os.mkdir(root)
    os.chown(root, 0, 0)
    os.chmod(root, 0o755)  # noqa: S103  # whatever the umask and group are
    return 0


def _link_tree(source: str, target: str) -> None:
    try:
        run_file_tool("cp", "-al", source, target)
    except ImageError:  # BusyBox has 400 links in each tree, and ext4 allows 65000
        remove_tree(target)
        run_file_tool("cp", "-a", source, target)


def _apply(layers: Sequence[Layer], root: str, scratch: str) -> None:
    """Unpack layers over the files in `root`."""
    select_layers(scratch, layers)
    image = "layout:image"
    if any("zstd" in each.media_type for each in layers):  # umoci before 0.5 cannot read these
        # The signature policy has accepted the source; these are private copies of it.
        copy = ["skopeo", "--insecure-policy", "--tmpdir", scratch, "copy", "--quiet"]
        image = "decompressed:image"
        advice = "the image's zstd layers are damaged"
        run_tool([*copy, "--dest-decompress", "oci:layout:image", "dir:plain"], scratch, advice)
        copy.append("--dest-oci-accept-uncompressed-layers")
        run_tool([*copy, "dir:plain", f"oci:{image}"], scratch, advice)
        remove_tree(f"{scratch}/plain")
    before = os.stat(root)
    advice = "the image is damaged or requires a newer version of umoci"
    run_tool(["umoci", "raw", "unpack", "--image", image, root], scratch, advice)
    after = os.stat(root)
    if (after.st_uid, after.st_gid, after.st_mtime) == (0, 0, 0):  # umoci's defaults for "/"
        os.chown(root, before.st_uid, before.st_gid)


def _delete_damaged(cache: ImageCache, layers: Sequence[Layer]) -> None:
    """Delete the cached layers that do not match their digests, and raise DamagedLayerError."""
    is_damaged = False
    for layer in layers:
        with suppress(OSError), open(f"{cache.layers}/{layer.blob}", "rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != layer.blob:
                os.unlink(file.name)
                is_damaged = True
    if is_damaged:
        raise DamagedLayerError("deleted damaged layers from the cache")
