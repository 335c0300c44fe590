"""The parts of `check` and `doctor` that concern OCI images."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator, Sequence

from lowsuper.check.doctor import namespaces
from lowsuper.check.doctor.kernel_features import DEGRADED, MISSING, OK, WORKS, ReportRow, run_probe
from lowsuper.config.spared import make_errors
from lowsuper.control.discovery import find_logical_directory
from lowsuper.core.base.errors import ConfigError
from lowsuper.image import declared, requirements
from lowsuper.image.pull import TOOLS
from lowsuper.image.resolve import resolve_images
from lowsuper.linux import rootless, subordinate_ids
lazy from lowsuper.core.spec.model import MasterSpec
lazy from lowsuper.core.spec.values import ConfigProblem

ROOTLESS = "images without root"
ROOTLESS_NETWORK = "networks without root"


def apply_images(spec: MasterSpec) -> tuple[MasterSpec, Sequence[ConfigProblem]]:
    """Apply the cached images to a configuration, fetching nothing; return it and the problems."""
    file = declared.find_typed_file(spec, find_logical_directory())
    directory = declared.find_directory(spec, file, os.environ)
    try:
        resolved = resolve_images(
            spec, fetch=False, is_check=True, volume_directory=directory, typed_file=file
        )
    except ConfigError as error:
        return error.spec or spec, make_errors(error.problems)
    return resolved, make_errors(resolved.notices[len(spec.notices) :])


def release_namespaces() -> None:
    """Close what the checks of an ordinary user's images have opened."""
    rootless.release()


def check_rootless() -> Iterator[ReportRow]:
    """Yield the `doctor` results for the images of an ordinary user."""
    for name, key, find in (
        (
            (ROOTLESS, "image", _find_image_obstacle),
            (ROOTLESS_NETWORK, "network", requirements.find_tun_obstacle),
        )
        if os.geteuid()
        else ()
    ):
        if obstacle := find():
            seen, _, advice = obstacle.partition("; ")
            yield ReportRow(name, MISSING, seen, f"daemons with the {key} key cannot start", advice)
        elif key == "image" and (shortage := subordinate_ids.describe_shortage()):
            # Not DEGRADED, which would fail the doctor of a user whose images need no more.
            yield ReportRow(name, OK, f"{WORKS}, but {shortage}")
        else:
            yield ReportRow(name, OK, WORKS)
    release_namespaces()


def _find_image_obstacle() -> str:
    if obstacle := requirements.find_namespace_obstacle():
        return obstacle
    try:
        rootless.call(_try_mounts)
    except OSError as error:
        return (
            f"{error.strerror}; use Linux 5.12 or later, with overlayfs and without masks in /proc"
        )
    return ""


def _try_mounts() -> None:
    for action in (namespaces.try_overlay, namespaces.try_setattr, namespaces.try_proc):
        if errno := run_probe(action).errno:
            raise OSError(errno, f"cannot mount in a user namespace: {os.strerror(errno)}")


def check_tools() -> Iterator[ReportRow]:
    """Yield a `doctor` result for each program that fetching an image requires."""
    for name in TOOLS:
        if path := shutil.which(name):
            yield ReportRow(f"program {name}", OK, path)
        else:
            effect = "only cached images can be run"
            advice = f"apt install {name}"
            yield ReportRow(f"program {name}", DEGRADED, "not installed", effect, advice)
