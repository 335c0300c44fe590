"""The OCI layout in the scratch directory of a pull, which skopeo writes and umoci reads."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Sequence
lazy from typing import Any

from lowsuper.core.base.record import Record
from lowsuper.image.cache import ImageError

BLOBS = "layout/blobs/sha256"


class Layer(Record):
    """A layer at its position in an image."""

    blob: str  # the digest of the compressed file
    size: int
    media_type: str
    diff_id: str  # the digest of the tar file, with its prefix
    chain: str  # a hash of this layer and of all below it


class Layout(Record):
    """The image in a layout."""

    digest: str  # of the manifest
    config: str  # a path
    layers: tuple[Layer, ...]


def read_layout(scratch: str) -> Layout:
    """Describe the image that skopeo has fetched, or raise ImageError."""
    try:
        digest = _digest_of(_load(f"{scratch}/layout/index.json")["manifests"][0])
        manifest = _load(f"{scratch}/{BLOBS}/{digest}")
        config = f"{scratch}/{BLOBS}/{_digest_of(manifest['config'])}"
        rootfs, chain, layers = _load(config)["rootfs"], hashlib.sha256(), []
        for index, each in enumerate(manifest.get("layers") or ()):
            fields = _digest_of(each), int(each["size"]), str(each["mediaType"])
            diff_id = rootfs["diff_ids"][index]
            chain.update(json.dumps([*fields, diff_id]).encode())
            layers.append(Layer(*fields, diff_id, chain.hexdigest()))
    except ValueError, LookupError, TypeError:
        raise ImageError("invalid manifest; is this a container image?") from None
    return Layout(digest, config, tuple(layers))


def select_layers(scratch: str, layers: Sequence[Layer]) -> None:
    """Replace the image in the layout with one that has only these layers."""

    def describe(blob: str, size: int, media_type: str) -> dict[str, object]:
        return {"digest": f"sha256:{blob}", "size": size, "mediaType": media_type}

    def add(kind: str, **document: object) -> dict[str, object]:
        data = json.dumps(document).encode()
        blob = hashlib.sha256(data).hexdigest()
        with open(f"{scratch}/{BLOBS}/{blob}", "wb") as file:
            file.write(data)
        return describe(blob, len(data), f"application/vnd.oci.image.{kind}.v1+json")

    config = add("config", rootfs={"type": "layers", "diff_ids": [x.diff_id for x in layers]})
    blobs = [describe(each.blob, each.size, each.media_type) for each in layers]
    manifest = add("manifest", schemaVersion=2, config=config, layers=blobs)
    manifest["annotations"] = {"org.opencontainers.image.ref.name": "image"}
    with open(f"{scratch}/layout/index.json", "w", encoding="ascii") as file:
        json.dump({"schemaVersion": 2, "manifests": [manifest]}, file)


def _load(path: str) -> dict[str, Any]:
    with open(path, "rb") as file:
        return dict(json.load(file))


def _digest_of(descriptor: dict[str, str]) -> str:
    match = re.fullmatch("sha256:([0-9a-f]{64})", descriptor["digest"])
    if match is None:
        raise ImageError("the image does not use SHA-256 digests")
    return match[1]
