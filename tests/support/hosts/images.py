"""Build small OCI archives from programs that are installed on the host."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Iterable, Mapping
from pathlib import Path

lazy from tests.support.masters import need

_MEDIA = "application/vnd.oci.image"
_APPLETS = "sh cat chown env grep head id ls mkdir sleep stat test touch tr unshare"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine)
ACCOUNTS = {
    "/etc/passwd": "root:x:0:0::/root:/bin/sh\napp:x:4321:4322::/home/app:/bin/sh\n",
    "/etc/group": "root:x:0:\napp:x:4322:\nextra:x:4323:app\n",
}


def require(name: str) -> str:
    """Return the path of a program, or skip the test."""
    path = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    need(path is not None, name)
    return path


def _add(archive: tarfile.TarFile, name: str, data: bytes = b"", **attributes) -> None:
    info = tarfile.TarInfo(name.lstrip("/"))
    for key, value in ({"size": len(data), "mode": 0o755} | attributes).items():
        setattr(info, key, value)
    archive.addfile(info, io.BytesIO(data))


def _build_layer(programs: list[str], trees: Iterable[str], files: Mapping) -> bytes:
    libraries = subprocess.run(["ldd", *programs], capture_output=True, text=True, check=False)
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", dereference=True) as layer:
        for path in sorted({*programs, *trees, *re.findall(r"(/\S+) \(0x", libraries.stdout)}):
            layer.add(path)
        for name in _APPLETS.split():
            _add(layer, f"bin/{name}", type=tarfile.SYMTYPE, linkname=programs[0])
        _add(layer, "tmp", type=tarfile.DIRTYPE, mode=0o1777)
        add_files(layer, files)
    return buffer.getvalue()


def add_files(layer: tarfile.TarFile, files: Mapping[str, str | dict]) -> None:
    """Add entries to a layer; see `build_image`."""
    for name, content in files.items():
        if isinstance(content, str):
            _add(layer, name, content.encode())
        else:
            _add(layer, name, **({"type": tarfile.DIRTYPE} | content))


def build_image(
    path: Path,
    *programs: str,
    trees: Iterable[str] = (),
    files: Mapping[str, str | dict] | None = None,
    architecture: str = ARCHITECTURE,
    **config: object,
) -> None:
    """Write an archive with busybox, `programs` and their libraries.

    `trees` are copied from the host. `files` maps a path to its text, or to the TarInfo attributes
    of a directory or other node. `config` holds OCI execution parameters such as Cmd.
    """
    require("skopeo")
    require("umoci")
    paths = [*map(require, ("busybox", *programs))]
    layer = _build_layer(paths, trees, {**ACCOUNTS, **(files or {})})
    write_archive(path, layer, config, architecture)


def write_archive(
    path: Path, layer: bytes, config: Mapping[str, object], architecture: str = ARCHITECTURE
) -> None:
    """Write an OCI archive whose only layer is the given tar file."""
    with tarfile.open(path, "w") as archive:

        def add_blob(kind: str, content: bytes | dict) -> dict:
            data = content if isinstance(content, bytes) else json.dumps(content).encode()
            digest = hashlib.sha256(data).hexdigest()
            _add(archive, f"blobs/sha256/{digest}", data)
            return {
                "mediaType": f"{_MEDIA}.{kind}",
                "digest": f"sha256:{digest}",
                "size": len(data),
            }

        rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
        image = {"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs}
        manifest = {
            "schemaVersion": 2,
            "config": add_blob("config.v1+json", image),
            "layers": [add_blob("layer.v1.tar+gzip", gzip.compress(layer, 0, mtime=0))],
        }
        index = {"schemaVersion": 2, "manifests": [add_blob("manifest.v1+json", manifest)]}
        _add(archive, "index.json", json.dumps(index).encode())
        _add(archive, "oci-layout", b'{"imageLayoutVersion": "1.0.0"}')


def read_archive(path: Path) -> tuple[str, bytes, bytes]:
    """Return the digest, configuration and layer of an archive from `write_archive`."""
    with tarfile.open(path) as archive:

        def read_blob(descriptor: dict) -> bytes:
            return archive.extractfile(f"blobs/{descriptor['digest'].replace(':', '/')}").read()

        (descriptor,) = json.load(archive.extractfile("index.json"))["manifests"]
        manifest = json.loads(read_blob(descriptor))
        layer = gzip.decompress(read_blob(manifest["layers"][0]))
        return descriptor["digest"].removeprefix("sha256:"), read_blob(manifest["config"]), layer
