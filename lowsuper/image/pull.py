"""Fetch an image with skopeo(1) and unpack it with umoci(1). Everything here blocks."""

from __future__ import annotations

import fcntl
import json
import os
import re
import shutil
import signal
import subprocess
from contextlib import ExitStack
from errno import EEXIST, ENOENT, ENOTEMPTY

from lowsuper.config.daemon.images import split_file_reference
from lowsuper.core.base.errors import KernelError, suppress
from lowsuper.image.cache import ImageError, lock, remove_scratch, rename_over, unlock
from lowsuper.image.settings import read_settings
from lowsuper.linux import pathpolicy
from lowsuper.linux.fork import die_with
from lowsuper.linux.native import openat2
from lowsuper.linux.safepath import make_directory
from lowsuper.process.plan import DEFAULT_PATH

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.image.cache import ImageCache

TOOLS = ("skopeo", "umoci")
_DIRECTORY = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_IN_ROOT = 0x10 | 0x02  # RESOLVE_IN_ROOT | RESOLVE_NO_MAGICLINKS
_DISK_ADVICE = "free some space (see lowsuper image prune), or set image-dir"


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


def pull(cache: ImageCache, reference: str, progress: Callable[[str], None]) -> str:
    """Resolve a normalized reference, add its image to the cache and return the digest.

    A damaged cache entry for the same image is repaired.

    Raises:
        ImageError, OSError: The pull failed; the reference keeps its previous image.
    """
    require_tools()
    cache.sweep()
    scratch, scratch_fd = cache.create_scratch()
    with ExitStack() as stack:
        stack.callback(remove_scratch, scratch)
        stack.callback(unlock, scratch_fd)
        progress(f"fetching {reference}")
        source = _pin_source(reference, stack)
        copy = ["copy", "--remove-signatures", "--", source, "oci:layout:image"]
        advice = (
            "check the reference for typos, and make sure that the image "
            "source is reachable and intact"
        )
        _run(["skopeo", "--tmpdir", scratch, *copy], scratch, progress, advice)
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
        cache.set_reference(reference, digest, scratch)
    return digest


def _pin_source(reference: str, stack: ExitStack) -> str:
    """Return a reference whose file, if it has one, no other user can redirect."""
    transport, path, tag = split_file_reference(reference)
    if not path:
        return reference
    try:
        file = stack.enter_context(pathpolicy.pin("open", path, "read"))
    except KernelError as error:
        raise ImageError(str(error)) from None
    pinned = file.path if file.is_fixed else f"/proc/{os.readlink('/proc/self')}/fd/{file.fd}"
    return f"{transport}:{pinned}{tag}"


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
    with open(f"{scratch}/config.json", "wb") as copy:
        copy.write(data)
        copy.flush()
        os.fsync(copy.fileno())
    rename_over(copy.name, cached, scratch)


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
    unpack = ["umoci", "raw", "unpack", "--image", "layout:image", "image/rootfs"]
    _run(unpack, scratch, progress, "the image is damaged or requires a newer version of umoci")
    shutil.rmtree(f"{scratch}/layout")
    for path in (settings.directory, *settings.volumes):  # as container engines do
        with suppress(FileExistsError):  # a dangling symbolic link
            _make_directories(f"{scratch}/image/rootfs", path)
    # After a power failure, a root that has its final name must be complete.
    sync = shutil.which("sync", path=DEFAULT_PATH) or "sync"
    _run([sync, "-f", "image"], scratch, progress, "check the disk")


def _make_directories(root: str, path: str) -> None:
    """Create a directory and its parents, resolving symbolic links inside `root`."""
    with ExitStack() as stack:
        root_fd = parent_fd = os.open(root, _DIRECTORY)
        stack.callback(os.close, root_fd)
        prefix = "."
        for name in filter(None, path.split("/")):
            prefix += f"/{name}"
            try:
                parent_fd = openat2(root_fd, prefix, _DIRECTORY, resolve=_IN_ROOT)
            except OSError as error:
                if error.errno != ENOENT:
                    return
                parent_fd = make_directory(name, parent_fd, 0o755)
            stack.callback(os.close, parent_fd)


def _run(argv: list[str], directory: str, progress: Callable[[str], None], advice: str) -> None:
    """Run a program that dies with this process; raise ImageError with its last message."""
    parent = os.getpid()

    def prepare() -> None:
        die_with(parent)
        signal.pthread_sigmask(signal.SIG_SETMASK, ())

    last = ""
    with subprocess.Popen(
        argv,
        cwd=directory,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        umask=0o022,
        preexec_fn=prepare,  # noqa: PLW1509  # lowsuper has no threads
    ) as process:
        assert process.stdout is not None
        for raw in process.stdout:
            line = "".join(filter(str.isprintable, raw)).strip()
            if line.startswith("Copying blob"):
                progress(line[:32].lower())
            elif line:
                last = line
    if process.returncode:
        message = re.sub(r'^time=.*? msg="(.*)"$|^\W+', r"\1", last).replace('\\"', '"')
        if re.search("no space left|quota exceeded", message, re.IGNORECASE):
            advice = _DISK_ADVICE
        raise ImageError(f"{argv[0]}: {message or f'status {process.returncode}'}; {advice}")
