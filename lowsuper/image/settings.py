"""Read the execution parameters from an image's OCI configuration."""

from __future__ import annotations

import os

from lowsuper.core.base import jsonline
from lowsuper.core.base.record import Record
from lowsuper.core.base.signals import parse_signal
from lowsuper.core.spec.values import EnvChange
from lowsuper.image.cache import ImageError
from lowsuper.process.plan import DEFAULT_PATH


class ImageSettings(Record):
    """The defaults that an image provides for its daemons."""

    entrypoint: tuple[str, ...]
    cmd: tuple[str, ...]
    env: tuple[EnvChange, ...]  # always includes PATH
    user: str  # USER[:GROUP], or ""
    directory: str
    stop_signal: int
    volumes: tuple[str, ...]
    ports: tuple[str, ...]  # PORT/PROTOCOL
    system: str  # like `architecture`, as the OCI specification names it; "" if it is missing
    architecture: str


def read_settings(directory: str) -> ImageSettings:
    """Read config.json in an image's directory, or raise ImageError."""
    try:
        with open(f"{directory}/config.json", "rb") as file:
            image = jsonline.decode(file.read().decode())
        config = image.get("config") or {}
        ports = _strings(list(config.get("ExposedPorts") or ()))
        pairs = (each.partition("=") for each in _strings(config.get("Env")))
        env = {"PATH": DEFAULT_PATH} | {name: value for name, equals, value in pairs if equals}
        user, workdir, stop_signal = _strings(
            [config.get(key) or "" for key in ("User", "WorkingDir", "StopSignal")]
        )
        entrypoint = _strings(config.get("Entrypoint"))
        return ImageSettings(
            () if entrypoint == ("",) else entrypoint,  # cancels the Entrypoint of a base image
            _strings(config.get("Cmd")),
            tuple(EnvChange(name, value) for name, value in env.items() if name),
            user,
            _absolute(workdir),
            parse_signal(stop_signal or "TERM"),
            tuple(map(_absolute, _strings(list(config.get("Volumes") or ())))),
            tuple(each if "/" in each else f"{each}/tcp" for each in ports),
            *_strings([image.get(key) or "" for key in ("os", "architecture")]),
        )
    except (ValueError, TypeError, AttributeError) as error:
        raise ImageError(f"invalid image configuration: {error}; rebuild the image") from None


def _absolute(path: str) -> str:
    return os.path.normpath("/" + path.lstrip("/"))


def _strings(value: object) -> tuple[str, ...]:
    items = value or []
    if isinstance(items, list) and all(isinstance(each, str) for each in items):
        if b"\0" in "".join(items).encode():
            raise ValueError("a string contains a NUL byte")
        return tuple(items)
    raise ValueError("expected a list of strings")
