"""Jails and images."""

from __future__ import annotations

import hashlib
import io
import json
import os
import tarfile
from pathlib import Path

from tests.bench.breadth.bench import Bench, group
from tests.bench.breadth.files import (
    CONFIG,
    FAST,
    HELLO,
    configure,
    daemons,
    repeat,
    write,
)
from tests.bench.breadth.processes import LOWSUPER, execute
from tests.bench.breadth.protocol import (
    read_field,
)
from tests.support.hosts.images import ARCHITECTURE, build_image, require
from tests.support.hosts.jails import make_root
from tests.support.masters import IS_ROOT, need


def time_enter(bench: Bench, label: str, target: object) -> None:
    bench.time(label, lambda: execute([LOWSUPER, "enter", str(target), "sleep", "0"]), runs=2)


def prepare_jail() -> str:
    """Create a root directory, and return the option that uses it."""
    need(IS_ROOT, "root")
    return f"namespace = {make_root(Path('root').absolute())}\n"


@group(5, 50, 500)
def jail(bench: Bench, count: int) -> None:
    head = f"{prepare_jail()}{FAST}log = ring:4k\n"
    with bench.running(head + daemons(count, command=HELLO), is_jail=True):
        bench.read("status", "status -m", "tree", "logs", "is-healthy", "diff", "apply")
        bench.read("status d1 =", "why d1 =", "logs d1 =", "exec d1 -- true =", "restart d1 =")
        time_enter(bench, "enter =", CONFIG)
        bench.command("restart --all")
        configure(head + daemons(count, "env = A=1\n", HELLO))
        bench.command("apply", "apply, all changed")


@group(3, 30, 300)
def jail_mounts(bench: Bench, count: int) -> None:
    for number in range(count):
        os.makedirs(f"data/{number}")
    mounts = repeat(count, f"namespace-keep-mount = {os.getcwd()}/data/{{i}}:/data/{{i}}\n")
    text = prepare_jail() + mounts + FAST + daemons(1)
    configure(text)
    bench.read(f"check {CONFIG}")
    with bench.running(text, is_jail=True):
        bench.read("diff", "apply")
        time_enter(bench, "enter", CONFIG)


@group(2, 20, 200)
def containers(bench: Bench, count: int) -> None:
    need(IS_ROOT, "root")
    build_image(Path("image.tar"))
    cache = f"{os.getcwd()}/images"
    image = f"oci-archive:{os.getcwd()}/image.tar"
    bench.execute(f"image pull --image-dir {cache} {image}")
    head = f"image-dir = {cache}\n{FAST}image = {image}\nstopsignal = KILL\n"
    with bench.running(head + daemons(count)):
        bench.read("status", "status -m", "tree", "diff", "apply")
        bench.read("status d1 =", "why d1 =", "exec d1 -- sleep 0 =", "restart d1 =")
        time_enter(bench, "enter PID =", read_field("pid", "d1")["d1"])
        bench.command("restart --all")
        configure(head + daemons(count, "env = A=1\n"))
        bench.command("apply", "apply, all changed")
        bench.reexec()
        bench.command("shutdown")


@group(1, 10, 100)
def layers(bench: Bench, count: int) -> None:
    need(IS_ROOT, "root")
    require("skopeo")
    write_layout(count)
    cache = f"--image-dir {os.getcwd()}/images"
    pull = f"image pull {cache} oci:{os.getcwd()}/oci"
    bench.command(pull, "image pull")
    bench.command(pull, "image pull, cached")
    bench.command(f"image list {cache}", "image list")
    bench.command(f"image prune --all {cache}", "image prune")


def write_layout(layer_count: int) -> None:
    """Write an image to the directory oci."""
    os.makedirs("oci/blobs/sha256")
    blobs = [store_blob(make_layer(number), "layer.v1.tar") for number in range(layer_count)]
    rootfs = {"type": "layers", "diff_ids": [blob["digest"] for blob in blobs]}
    config = {"architecture": ARCHITECTURE, "os": "linux", "config": {}, "rootfs": rootfs}
    config_blob = store_blob(json.dumps(config).encode(), "config.v1+json")
    manifest = json.dumps({"schemaVersion": 2, "config": config_blob, "layers": blobs}).encode()
    index = {"schemaVersion": 2, "manifests": [store_blob(manifest, "manifest.v1+json")]}
    write("oci/index.json", json.dumps(index))
    write("oci/oci-layout", '{"imageLayoutVersion": "1.0.0"}')


def make_layer(number: int) -> bytes:
    data = io.BytesIO()
    with tarfile.open(fileobj=data, mode="w") as archive:
        for file in range(20):
            archive.addfile(tarfile.TarInfo(f"usr/l{number}/f{file}"))
    return data.getvalue()


def store_blob(data: bytes, kind: str) -> dict[str, object]:
    digest = hashlib.sha256(data).hexdigest()
    Path("oci/blobs/sha256", digest).write_bytes(data)
    media_type = f"application/vnd.oci.image.{kind}"
    return {"mediaType": media_type, "digest": f"sha256:{digest}", "size": len(data)}
