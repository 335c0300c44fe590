"""Transfer daemon specifications into a jail for `lowsuper apply`.

A jailed master cannot read the configuration files. The outer process serializes the daemons with
`core.base.serialize` and sends them through `jail.channel`.
"""

from __future__ import annotations

import marshal

from lowsuper.core.base.errors import SpawnPlanError
from lowsuper.core.base.serialize import to_plain
from lowsuper.jail.channel import replace_daemons
from lowsuper.process.user import resolve

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.spec.model import DaemonSpec, MasterSpec
    from lowsuper.jail.channel import InnerChannel


def encode_daemons(daemons: tuple[DaemonSpec, ...]) -> bytes:
    """Serialize daemon specifications for `take_daemons`."""
    return marshal.dumps(to_plain(daemons))


def take_daemons(
    channel: InnerChannel, spec: MasterSpec, log_line: Callable[[str], None]
) -> MasterSpec | None:
    """Return `spec` updated with the daemons received from the outer process.

    If none were received or they are invalid in the jail, log the reason and return None.
    """
    data = channel.take_daemons()
    if not data:
        log_line("apply: the master outside the jail sent no daemon configuration")
        return None
    spec = replace_daemons(spec, data)
    try:
        resolve(spec)
    except SpawnPlanError as error:  # the jail's user database can differ from the one validated
        log_line(f"{error.problem.daemon}: {error.problem.reason}; nothing was changed")
        return None
    return spec
