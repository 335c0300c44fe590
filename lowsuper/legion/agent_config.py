"""The legion agent's configuration, passed by the master as JSON in a sealed memfd.

The memfd keeps secrets out of the command line, the environment and the file system. Hook commands
are omitted, because the agent is exposed to the network and does not need them.
"""

from __future__ import annotations

from collections.abc import Mapping
lazy from typing import Any

from lowsuper.core.base import jsonline
from lowsuper.core.base.record import Record
from lowsuper.core.spec.legion import EtcdSpec, LegionSpec
from lowsuper.core.spec.values import NO_ORIGIN, Endpoint, Secret
lazy from lowsuper.core.base.units import Ns

CHANNEL_FD = 3
CONFIG_FD = 4
PROMISE_FD = 5
"""Descriptors inherited by the agent: master socket, configuration, optional promise file."""


class AgentConfig(Record):
    """Startup configuration of the legion agent."""

    legions: tuple[LegionSpec, ...]  # without their hooks and origins
    patience: tuple[Ns, ...]  # daemon stop timeout of each legion
    name: str  # node name
    pid: int  # master's pid, announced to other nodes
    uid: int  # user to switch to if started as root
    gid: int
    awaits_join: bool = False  # do not stand for election until the master sends `Join`


def encode_config(
    legions: tuple[LegionSpec, ...],
    timeout: Mapping[str, Ns],
    *,
    name: str,
    pid: int,
    uid: int,
    gid: int,
    awaits_join: bool = False,
) -> bytes:
    """Serialize the agent's configuration; see `AgentConfig` for the arguments."""
    return jsonline.encode(
        {
            "legions": [_to_json(legion) for legion in legions],
            "patience": [timeout[legion.name] for legion in legions],
            "name": name,
            "pid": pid,
            "uid": uid,
            "gid": gid,
            "awaits_join": awaits_join,
        }
    ).encode()


def decode_config(data: bytes) -> AgentConfig:
    """Parse the agent's configuration.

    Raises:
        ValueError: The data is malformed.
    """
    try:
        document = jsonline.decode(data.decode("ascii"))
        legions = tuple(_build(LegionSpec, item) for item in document.pop("legions"))
        return AgentConfig(legions=legions, patience=tuple(document.pop("patience")), **document)
    except (ValueError, RecursionError, LookupError, TypeError, AttributeError) as error:
        # Do not quote the input, which contains secrets.
        raise ValueError(f"invalid agent configuration ({type(error).__name__})") from None


_OMITTED_FIELDS = ("origin", "hooks")
_NESTED_TYPES: dict[tuple[type[Record], str], type[Record]] = {
    (LegionSpec, "address"): Endpoint,
    (LegionSpec, "nodes"): Endpoint,
    (LegionSpec, "etcd"): EtcdSpec,
}
_SECRETS = ("secret", "next_secret", "password")


def _to_json(value: Record) -> dict[str, object]:
    return {
        name: _field_to_json(getattr(value, name))
        for name in value.__match_args__
        if name not in _OMITTED_FIELDS
    }


def _field_to_json(value: object) -> object:
    if isinstance(value, Secret):
        return value.text
    if isinstance(value, Record):
        return _to_json(value)
    if isinstance(value, tuple):
        return [_field_to_json(item) for item in value]
    return value


def _build(kind: type[Record], document: dict[str, Any]) -> Any:  # noqa: ANN401
    fields: dict[str, Any] = {
        name: _build_field(kind, name, value) for name, value in document.items()
    }
    if kind is LegionSpec:
        fields["origin"] = NO_ORIGIN
    return kind(**fields)


def _build_field(kind: type[Record], name: str, value: Any) -> object:  # noqa: ANN401  # JSON
    if name in _SECRETS and value is not None:
        return Secret(value)
    inner = _NESTED_TYPES.get((kind, name))
    if isinstance(value, list):
        return tuple(item if inner is None else _build(inner, item) for item in value)
    return value if inner is None or value is None else _build(inner, value)
