"""Parse image references, and validate the daemons that run in an image."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from lowsuper.core.spec.command import ends_with_exec, parse_command, split_literal
from lowsuper.core.spec.model import EARLY
from lowsuper.core.spec.values import Command, ConfigProblem
lazy from lowsuper.core.spec.model import DaemonSpec, MasterSpec
lazy from lowsuper.core.spec.values import ConfigOrigin

FILE_TRANSPORTS = ("oci", "oci-archive", "docker-archive", "dir", "sif", "tarball")
_TRANSPORTS = ("docker", "docker-daemon", "containers-storage", "ostree", *FILE_TRANSPORTS)
_HUB = "docker.io"
DIGEST_PREFIX = "sha256:"
SHORT_DIGEST_SIZE = 12
DIGEST_SIZE = 64

# Placeholders that `image.resolve` replaces with the values of the image.
IMAGE_COMMAND = Command("", ("image",))
IMAGE_SIGNAL = -1
IMAGE_ROOT = "/nonexistent/image"


def stops_group_by_default(command: Command) -> bool:
    """Return the default of `stop_group` in an image for a command that is not a template.

    Container engines signal only the main process. That is useless if the main process is a shell
    which lowsuper has added, and which does not forward signals.
    """
    return command.compound and not ends_with_exec(command)


def split_digest(reference: str) -> tuple[str, str]:
    """Split NAME@sha256:DIGEST or sha256:DIGEST into the name and the digits; either may be ""."""
    if reference.startswith(DIGEST_PREFIX):
        return "", reference.removeprefix(DIGEST_PREFIX)
    name, separator, digest = reference.partition(f"@{DIGEST_PREFIX}")
    return (name, digest) if separator and len(digest) == DIGEST_SIZE else (reference, "")


def complete_name(name: str) -> str:
    """Add the defaults for the registry and tag to a name; a digest replaces the tag."""
    name, at, digest = name.partition("@")
    first, slash, rest = name.partition("/")
    has_registry = slash and (first == "localhost" or "." in first or ":" in first)
    registry, path = (first, rest) if has_registry else (_HUB, name)
    repository, _, tag = path.partition(":")
    if registry in (_HUB, f"index.{_HUB}"):
        registry = _HUB if "/" in repository else f"{_HUB}/library"
    return f"{registry}/{repository}{at + digest or ':' + (tag or 'latest')}"


def split_file_reference(reference: str) -> tuple[str, str, str]:
    """Return the transport, the path and the rest of a reference; the path is "" if it has none."""
    transport, colon, name = reference.partition(":")
    if transport not in FILE_TRANSPORTS or not colon:
        return transport, "", name
    path = split_digest(reference)[0].split(":")[1]
    return transport, path or ".", name[len(path) :]


def parse_reference(text: str) -> str:
    """Validate sha256:DIGEST, or TRANSPORT:NAME as in containers-transports(5)."""
    transport, _, name = text.partition(":")
    if not text or not text.isprintable():
        raise ValueError("expected a reference such as docker://NAME:TAG or oci-archive:FILE")
    if text.startswith(DIGEST_PREFIX):
        if name.strip("0123456789abcdef") or not SHORT_DIGEST_SIZE <= len(name) <= DIGEST_SIZE:
            raise ValueError(f"expected {SHORT_DIGEST_SIZE} to {DIGEST_SIZE} hexadecimal digits")
        return text
    if transport not in _TRANSPORTS or (transport == "docker" and not name.startswith("//")):
        is_file = text.startswith(("/", ".")) or text.endswith(".tar")
        guess = f"oci-archive:{text}" if is_file else f"docker://{text.rpartition('://')[2]}"
        if text.startswith("localhost/"):  # podman's prefix for what it builds
            guess = f"containers-storage:{text} or {guess}"
        raise ValueError(f"missing or unknown transport; did you mean {guess}?")
    if not name.strip("/"):
        raise ValueError(f"missing image name after {transport}:")
    return text


def parse_entrypoint(text: str) -> tuple[str, ...]:
    """Parse a program and its first arguments, or `none`."""
    if text == "none":
        return ()
    command = parse_command(text)
    argv = split_literal(text) if command.shell else command.argv
    if not argv:
        raise ValueError("must not contain shell syntax; use /bin/sh -c 'SCRIPT'")
    return argv


def name_after(reference: str) -> str:
    """Derive a daemon name from a reference: docker://example.org/redis:7 becomes redis."""
    if reference.startswith(DIGEST_PREFIX):
        return "image"
    name = reference.partition(":")[2].partition("@")[0].rstrip("/").rpartition("/")[2]
    return name.partition(":")[0].removesuffix(".tar")


def add_images(
    spec: MasterSpec,
    find_origin: Callable[[str, str], ConfigOrigin],
    problems: list[ConfigProblem],
) -> MasterSpec:
    """Mark the settings that an image will provide, and append conflicts to `problems`."""
    in_image = spec.jail is not None and spec.jail.image is not None
    daemons = []
    origins = list(spec.origins)
    for daemon in spec.daemons:
        problems += [
            ConfigProblem(find_origin(daemon.name, key), reason, daemon.name, advice)
            for key, reason, advice in _find_conflicts(spec, daemon)
        ]
        fields: dict[str, object] = {}
        if daemon.image is not None:
            origins.append(find_origin(daemon.name, "image").replace(value=daemon.image))
            fields["root"] = IMAGE_ROOT
        if in_image or daemon.image:
            if find_origin(daemon.name, "stopsignal") == daemon.origin:
                fields["stop_signal"] = IMAGE_SIGNAL
            if find_origin(daemon.name, "stop_group") == daemon.origin:
                is_literal = not daemon.expand_command
                fields["stop_group"] = is_literal and stops_group_by_default(daemon.command)
        daemons.append(daemon.replace(**fields))
    return spec.replace(daemons=tuple(daemons), origins=tuple(origins))


def _find_conflicts(spec: MasterSpec, daemon: DaemonSpec) -> Iterator[tuple[str, str, str]]:
    """Yield the key, reason and advice for each setting that cannot work."""
    if daemon.image is None:
        if daemon.entrypoint is not None:
            yield "entrypoint", "has no effect without the image key", "use command"
        if daemon.hosts and not (spec.jail and spec.jail.image):
            yield "hosts", "requires image or namespace-image", "add the names to /etc/hosts"
        if any(each.is_volume for each in daemon.mounts):
            yield "mounts", "the copy option requires the image key", "remove the option"
        return
    if daemon.root is not None:
        yield (
            "root",
            "conflicts with image, which also sets the root directory",
            "remove one of them",
        )
    if daemon.pidfile is not None:
        reason = "a daemon with an image cannot outlive the master"
        yield "pidfile", reason, "run the program in the foreground"
    if daemon.start == EARLY:
        yield "start", "images are unavailable during early boot", "use start = auto"
    if spec.jail is not None:
        yield (
            "image",
            "not supported in a jail",
            "use namespace-image, or run the daemon under a separate master",
        )
    elif spec.user not in (None, "0", "root") and not spec.master_as_root:
        reason = "cannot mount an image after the master drops privileges"
        yield "image", reason, "set master-as-root = true"
