"""Compare the platform of an image with this host."""

from __future__ import annotations

import os

lazy from lowsuper.image.settings import ImageSettings

_MACHINES = {"amd64": "x86_64", "arm64": "aarch64", "386": "i386", "loong64": "loongarch64"}
"""The architectures of the OCI specification for which the kernel and QEMU have another name."""
BINFMT = "/proc/sys/fs/binfmt_misc"
_COMPATIBLE = {"x86_64": "i386", "i586": "i386", "i686": "i386", "aarch64": "arm"}


def describe_mismatch(settings: ImageSettings, machine: str) -> str:
    """Return why a host with the uname(2) name `machine` cannot run an image, or ""."""
    wanted = _MACHINES.get(settings.architecture, settings.architecture)
    is_native = machine.startswith(wanted) or _COMPATIBLE.get(machine) == wanted
    if settings.system in ("", "linux") and is_native:
        return ""
    platform = f"{settings.system or 'linux'}/{settings.architecture}"
    return f"wrong architecture: the image is for {platform}, but this host is linux/{machine}"


def is_emulated(settings: ImageSettings) -> bool:
    """Return whether an emulator is registered to run the programs of an image."""
    name = _MACHINES.get(settings.architecture, settings.architecture)
    entries = (f"qemu-{name}", f"FEX-{name}", *(("rosetta",) if name == "x86_64" else ()))
    return settings.system == "linux" and any(os.path.exists(f"{BINFMT}/{x}") for x in entries)
