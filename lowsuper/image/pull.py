"""Fetch an image with skopeo(1) and unpack it with umoci(1). Everything here blocks."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack, suppress
from errno import EEXIST, ENOTEMPTY

from lowsuper.config.daemon.images import DIGEST_PREFIX, split_digest
from lowsuper.image.cache import (
    UNKNOWN_DIGEST,
    ImageError,
    lock,
    remove_scratch,
    rename_over,
    replace_file,
    unlock,
)
from lowsuper.image.directories import make_directories
from lowsuper.image.settings import read_settings
from lowsuper.image.sources import pin_source
from lowsuper.linux.fork import die_with
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.image.cache import ImageCache

TOOLS = ("skopeo", "umoci")
_DISK_ADVICE = "free some space (see lowsuper image prune), or set image-dir"
_SOURCE_ADVICE = (
    "check the reference for typos, and make sure that the image source is reachable and intact"
)
_LOGIN_ADVICE = "run skopeo login REGISTRY as root, and check that the account may read this image"
_LOGIN_ERRORS = "unauthorized|authentication required|invalid username|resource is denied"


def require_tools() -> None:
    """Raise ImageError unless skopeo and umoci are installed."""
    missing = [name for name in TOOLS if shutil.which(name) is None]
    if missing:
        advice = f"on Debian, run apt install {' '.join(missing)}"
        raise ImageError(f"fetching an image requires {' and '.join(missing)}; {advice}")


def print_progress(line: str) -> None:
    """Write a line to standard error, which is the log of a running master."""
    with suppress(OSError):
        os.write(2, os.fsencode(f"lowsuper: {line}\n"))


def pull(cache: ImageCache, reference: str, exposed: bytes, progress: Callable[[str], None]) -> str:
    """Resolve a normalized reference, add its image to the cache and return the digest.

    A damaged cache entry for the same image is repaired. `exposed` is a result of
    `exposure.pack_for_import`.

    Raises:
        ImageError, OSError: The pull failed; the reference keeps its previous image.
    """
    if reference.startswith(DIGEST_PREFIX):
        if digest := cache.find(reference):
            return digest
        raise ImageError(UNKNOWN_DIGEST)
    require_tools()
    cache.sweep()
    scratch, scratch_fd = cache.create_scratch()
    with ExitStack() as stack:
        stack.callback(remove_scratch, scratch)
        stack.callback(unlock, scratch_fd)
        progress(f"fetching {reference}")
        source_digest = _fetch(reference, scratch, exposed, progress)
        digest, config = _read_layout(f"{scratch}/layout")
        pin_fd = cache.pin(digest)
        if pin_fd < 0:
            progress(f"unpacking {reference}")
            _unpack(scratch, config, progress)
            pin_fd = lock(f"{scratch}/image", fcntl.LOCK_SH)
            stack.callback(unlock, pin_fd)
            _install(f"{scratch}/image", cache.path_of(digest), scratch)
        else:
            stack.callback(unlock, pin_fd)
            # Repair in place: masters hold locks on the directory, and overlays use its root.
            _restore_config(config, f"{cache.path_of(digest)}/config.json", scratch)
            root = cache.root_of(digest)
            if not (os.path.isdir(root) and os.listdir(root)):
                progress(f"unpacking {reference} again because its cached files are missing")
                _unpack(scratch, config, progress)
                _install(f"{scratch}/image/rootfs", root, scratch)
        cache.add_source(digest, source_digest, scratch)
        cache.set_reference(reference, digest, scratch)
    return digest


def _fetch(reference: str, scratch: str, exposed: bytes, progress: Callable[[str], None]) -> str:
    """Copy an image to the layout in `scratch`; return the digest that the source has for it."""
    name, wanted = split_digest(reference)
    is_verified = bool(wanted) and reference.startswith("docker://")  # by skopeo
    skopeo = ["skopeo", "--tmpdir", scratch]
    with ExitStack() as stack:
        source = pin_source(reference if is_verified else name, scratch, exposed, stack)
        digest = wanted
        if not is_verified:
            # The copy cannot tell: it converts the manifest, and selects one from a list.
            with open(f"{scratch}/manifest", "w+b") as file:
                inspect = [*skopeo, "inspect", "--raw", "--", source]
                _run(inspect, scratch, progress, _SOURCE_ADVICE, output=file.fileno())
                file.seek(0)
                digest = hashlib.file_digest(file, "sha256").hexdigest()
        if wanted not in ("", digest):
            raise ImageError(f"the source now has the digest sha256:{digest}; use that digest")
        copy = [*skopeo, "copy", "--remove-signatures", "--", source, "oci:layout:image"]
        _run(copy, scratch, progress, _SOURCE_ADVICE)
    return digest


def _install(source: str, target: str, scratch: str) -> None:
    """Move a directory into the cache, unless a concurrent pull was faster."""
    try:
        rename_over(source, target, scratch)
    except OSError as error:
        if error.errno not in (EEXIST, ENOTEMPTY):
            raise


def _restore_config(fetched: str, cached: str, scratch: str) -> None:
    """Atomically replace a cached configuration that differs from the fetched file."""
    with open(fetched, "rb") as file:
        data = file.read()
    with suppress(OSError), open(cached, "rb") as file:
        if file.read() == data:
            return
    replace_file(cached, data, scratch)


def _read_layout(layout: str) -> tuple[str, str]:
    """Return the manifest digest and the configuration file of the image in an OCI layout."""

    def read_digest(path: str, *keys: str | int) -> str:
        with open(path, "rb") as file:
            value = json.load(file)
        for key in keys:
            value = value[key]
        match = re.fullmatch("sha256:([0-9a-f]{64})", value["digest"])
        if match is None:
            raise ImageError("the image does not use SHA-256 digests")
        return match[1]

    blobs = f"{layout}/blobs/sha256"
    try:
        digest = read_digest(f"{layout}/index.json", "manifests", 0)
        return digest, f"{blobs}/{read_digest(f'{blobs}/{digest}', 'config')}"
    except (ValueError, LookupError, TypeError):
        raise ImageError("invalid manifest; is this a container image?") from None


def _unpack(scratch: str, config: str, progress: Callable[[str], None]) -> None:
    os.mkdir(f"{scratch}/image", 0o700)
    shutil.copyfile(config, f"{scratch}/image/config.json")
    settings = read_settings(f"{scratch}/image")
    _decompress_zstd(scratch, progress)
    unpack = ["umoci", "raw", "unpack", "--image", "layout:image", "image/rootfs"]
    _run(unpack, scratch, progress, "the image is damaged or requires a newer version of umoci")
    shutil.rmtree(f"{scratch}/layout")
    for path in (settings.directory, *settings.volumes):  # as container engines do
        make_directories(f"{scratch}/image/rootfs", path)
    # After a power failure, a root that has its final name must be complete.
    sync = shutil.which("sync", path=DEFAULT_PATH) or "sync"
    _run([sync, "-f", "image"], scratch, progress, "check the disk")


def _decompress_zstd(scratch: str, progress: Callable[[str], None]) -> None:
    """Replace the layout if it has zstd layers, which umoci before 0.5 cannot read."""
    layout = f"{scratch}/layout"
    with open(f"{layout}/blobs/sha256/{_read_layout(layout)[0]}", "rb") as manifest:
        if b"zstd" not in manifest.read():
            return
    # The signature policy has accepted the source; these are private copies of it.
    copy = ["skopeo", "--insecure-policy", "--tmpdir", scratch, "copy", "--quiet"]
    advice = "the image's zstd layers are damaged"
    _run([*copy, "--dest-decompress", "oci:layout:image", "dir:plain"], scratch, progress, advice)
    shutil.rmtree(layout)
    copy.append("--dest-oci-accept-uncompressed-layers")
    _run([*copy, "dir:plain", "oci:layout:image"], scratch, progress, advice)
    shutil.rmtree(f"{scratch}/plain")


def _run(
    argv: list[str], directory: str, progress: Callable[[str], None], advice: str, output: int = -1
) -> None:
    """Run a program that dies with this process; raise ImageError with its last message.

    Standard output is written to the descriptor `output`, if there is one.
    """
    parent = os.getpid()

    def prepare() -> None:
        die_with(parent)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    last = ""
    with subprocess.Popen(
        argv,
        cwd=directory,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE if output < 0 else output,
        stderr=subprocess.STDOUT if output < 0 else subprocess.PIPE,
        errors="replace",
        umask=0o022,
        preexec_fn=prepare,  # noqa: PLW1509  # lowsuper has no threads
    ) as process:
        for raw in process.stdout or process.stderr or ():
            line = "".join(filter(str.isprintable, raw)).strip()
            if line.startswith("Copying blob"):
                progress(line[:32].lower())
            elif line:
                last = line
    if process.returncode:
        message = re.sub(r'^time=.*? msg="(.*)"$|^\W+', r"\1", last).replace('\\"', '"')
        if re.search("no space left|quota exceeded", message, re.IGNORECASE):
            advice = _DISK_ADVICE
        elif argv[0] == "skopeo" and re.search(_LOGIN_ERRORS, message, re.IGNORECASE):
            raise ImageError(f"login failed or required: {message}; {_LOGIN_ADVICE}")
        raise ImageError(f"{argv[0]}: {message or f'status {process.returncode}'}; {advice}")
