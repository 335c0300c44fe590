"""The legion agent's configuration, passed by the master as JSON in a sealed memfd.

The memfd keeps secrets out of the command line, the environment and the file system. Hook commands
are omitted, because the agent is exposed to the network and does not need them.
"""

from __future__ import annotations

from lowsuper.core import jsonline
from lowsuper.core.legion import Etcd, Legion
from lowsuper.core.record import Record
from lowsuper.core.values import Endpoint, Origin, Secret

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any

    from lowsuper.core.units import Ns

CHANNEL_FD, ORDERS_FD, MEMORY_FD = 3, 4, 5
"""Descriptors inherited by the agent: master socket, configuration, optional promise file."""

_NOWHERE = Origin("", 0, "", "")


class Orders(Record):
    """Startup configuration of the legion agent."""

    legions: tuple[Legion, ...]  # without their hooks and origins
    patience: tuple[Ns, ...]  # daemon stop timeout of each legion
    name: str  # node name
    pid: int  # master's pid, announced to other nodes
    uid: int  # user to switch to if started as root
    gid: int


def encode_orders(
    legions: tuple[Legion, ...],
    patience: Mapping[str, Ns],
    *,
    name: str,
    pid: int,
    uid: int,
    gid: int,
) -> bytes:
    """Serialize the agent's configuration; see `AgentConfig` for the arguments."""
    return jsonline.encode(
        {
            "legions": [_plain(legion) for legion in legions],
            "patience": [patience[legion.name] for legion in legions],
            "name": name,
            "pid": pid,
            "uid": uid,
            "gid": gid,
        }
    ).encode()


def decode_orders(data: bytes) -> Orders:
    """Parse the agent's configuration.

    Raises:
        ValueError: The data is malformed.
    """
    try:
        said = jsonline.decode(data.decode("ascii"))
        legions = tuple(_build(Legion, each) for each in said.pop("legions"))
        return Orders(legions=legions, patience=tuple(said.pop("patience")), **said)
    except (ValueError, RecursionError, LookupError, TypeError, AttributeError) as error:
        # Do not quote the input, which contains secrets.
        raise ValueError(f"invalid agent configuration ({type(error).__name__})") from None


_LEFT_OUT = ("origin", "hooks")
_INNER: dict[tuple[type[Record], str], type[Record]] = {
    (Legion, "address"): Endpoint,
    (Legion, "nodes"): Endpoint,
    (Legion, "etcd"): Etcd,
}
_SECRETS = ("secret", "next_secret", "password")


def _plain(value: Record) -> dict[str, object]:
    return {
        name: _plain_field(getattr(value, name))
        for name in value.__match_args__
        if name not in _LEFT_OUT
    }


def _plain_field(value: object) -> object:
    if isinstance(value, Secret):
        return value.text
    if isinstance(value, Record):
        return _plain(value)
    if isinstance(value, tuple):
        return [_plain_field(each) for each in value]
    return value


def _build(kind: type[Record], said: dict[str, Any]) -> Any:  # noqa: ANN401
    fields: dict[str, Any] = {name: _build_field(kind, name, value) for name, value in said.items()}
    if kind is Legion:
        fields["origin"] = _NOWHERE
    return kind(**fields)


def _build_field(kind: type[Record], name: str, value: Any) -> object:  # noqa: ANN401  # JSON
    if name in _SECRETS and value is not None:
        return Secret(value)
    inner = _INNER.get((kind, name))
    if isinstance(value, list):
        return tuple(each if inner is None else _build(inner, each) for each in value)
    return value if inner is None or value is None else _build(inner, value)
