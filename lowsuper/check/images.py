"""The parts of `check` and `doctor` that concern OCI images."""

from __future__ import annotations

import shutil

from lowsuper.check.doctor.kernel_features import DEGRADED, OK, ReportRow
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.values import ConfigProblem
from lowsuper.image.pull import TOOLS
from lowsuper.image.resolve import resolve_images

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from lowsuper.core.spec.model import MasterSpec


def apply_images(spec: MasterSpec) -> tuple[MasterSpec, Sequence[ConfigProblem]]:
    """Apply the cached images to a configuration, fetching nothing; return it and the problems."""
    try:
        resolved = resolve_images(spec, fetch=False, is_check=True)
    except ConfigError as error:
        return error.spec or spec, error.problems
    return resolved, resolved.notices[len(spec.notices) :]


def check_tools() -> Iterator[ReportRow]:
    """Yield a `doctor` result for each program that fetching an image requires."""
    for name in TOOLS:
        if path := shutil.which(name):
            yield ReportRow(f"program {name}", OK, path)
        else:
            effect = "only cached images can be run"
            advice = f"apt install {name}"
            yield ReportRow(f"program {name}", DEGRADED, "not installed", effect, advice)
