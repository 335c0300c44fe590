"""Transfer daemon specifications into a jail for `lowsuper apply`.

A jailed master cannot read the configuration files. The outer process serializes the daemons with
`core.serialize` and sends them through `jail.channel`.
"""

from __future__ import annotations

import marshal

from lowsuper.core import command, model, values
from lowsuper.core.errors import PlanError
from lowsuper.core.serialize import find_classes, to_plain, to_value
from lowsuper.process.user import resolve

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.jail.channel import Gate


def encode_daemons(daemons: tuple[DaemonSpec, ...]) -> bytes:
    """Serialize daemon specifications for `take_daemons`."""
    return marshal.dumps(to_plain(daemons))


def take_daemons(gate: Gate, spec: MasterSpec, say: Callable[[str], None]) -> MasterSpec | None:
    """Return `spec` updated with the daemons received from the outer process.

    If none were received or they are invalid in the jail, log the reason and return None.
    """
    data = gate.take_daemons()
    if not data:
        say("apply: no daemon configuration was received from outside the jail")
        return None
    # Unmarshalling is safe here: the data comes from the trusted outer process.
    daemons = to_value(marshal.loads(data), find_classes((command, model, values)))  # noqa: S302
    spec = spec.replace(daemons=daemons)
    try:
        resolve(spec)
    except PlanError as error:  # the jail's user database can differ from the one validated
        say(f"{error.problem.daemon}: {error.problem.reason}; nothing was changed")
        return None
    gate.tell("applied")
    return spec
