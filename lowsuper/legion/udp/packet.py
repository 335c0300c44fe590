"""Encoding and decoding of legion packets in uWSGI's key-value format.

Each key and value is preceded by its length as a 16-bit little-endian integer. Both uWSGI and
lowsuper ignore unknown keys, so lowsuper can add its own.
"""

from __future__ import annotations

lazy from typing import Any

from lowsuper.core.base.record import Record

Acks = tuple[tuple[str, int], ...]

PACKET_MAX = 65535 - 20
"""Maximum packet size that uWSGI accepts, in bytes, including the header."""

UUID_SIZE = 36
NULL_UUID = "\0" * UUID_SIZE
"""The UUID that uWSGI sends when there is no lord."""

MAX_ACKS = 64  # maximum entries in each of `Packet.heard` and `Packet.met`
_MAX_DIGITS = 20
_UUID_CHARACTERS = "0123456789abcdef-"


class Packet(Record):
    """A node's periodic announcement. Strings are decoded with surrogateescape."""

    legion: str
    valor: int
    unix: int  # sender's Unix time in seconds
    name: str
    pid: int
    uuid: str  # 36 characters; uWSGI does not always send a valid UUID
    lord: int = 0  # Unix time at which the sender became lord, or 0
    checksum: int = 0  # checksum of the sender's member list
    lord_valor: int = 0  # valor and UUID of the node that the sender votes for
    lord_uuid: str = NULL_UUID
    scroll: str = ""
    dead: bool = False  # the sender is leaving the legion
    seq: int = 0  # sequence number; always 0 from uWSGI
    # (UUID, last sequence number) of each member that the sender makes a promise to
    heard: Acks = ()
    met: Acks = ()  # the same for the other nodes that the sender knows
    wish: str = ""  # UUID of the preferred lord; empty if the sender's votes are not binding
    is_firm: bool = False  # the sender has no outstanding promise other than its vote
    quorum: int = 0  # sender's configured quorum, or 0 if not sent
    tolerance: int = 0  # duration of the sender's promises in nanoseconds, or 0 if not sent


_NUMBERS = ("valor", "unix", "lord", "pid", "checksum", "lord_valor", "seq", "quorum", "tolerance")
_KEYS = (
    *("legion", "valor", "unix", "lord", "name", "pid", "uuid", "checksum"),
    *("lord_valor", "lord_uuid"),
)
"""The keys that uWSGI sends, in the same order."""

SEQ = "ls_seq"
WISH = "ls_wish"
FIRM = "ls_firm"
QUORUM = "ls_quorum"
TOLERANCE = "ls_tolerance"
_ACK_FIELDS = (("ls_heard", "heard"), ("ls_met", "met"))


def encode(packet: Packet) -> bytes:
    """Serialize a packet, without encrypting it."""
    pairs = [(key, str(getattr(packet, key))) for key in _KEYS]
    if packet.scroll:
        pairs.append(("scroll", packet.scroll))
    if packet.dead:
        pairs.append(("dead", "1"))
    if packet.seq:
        pairs.append((SEQ, str(packet.seq)))
    if packet.wish:
        pairs += ((WISH, packet.wish), (QUORUM, str(packet.quorum)))
    if packet.tolerance:
        pairs.append((TOLERANCE, str(packet.tolerance)))
    if packet.is_firm:
        pairs.append((FIRM, "1"))
    for key, name in _ACK_FIELDS:
        acks = getattr(packet, name)[:MAX_ACKS]
        if acks:
            pairs.append((key, ",".join(f"{uuid}:{seq}" for uuid, seq in acks)))
    return b"".join(_field(key) + _field(value) for key, value in pairs)


def _field(text: str) -> bytes:
    data = text.encode("utf-8", "surrogateescape")
    return len(data).to_bytes(2, "little") + data


def decode(data: bytes) -> Packet:
    """Parse a decrypted packet.

    Raises:
        ValueError: The packet is malformed.
    """
    fields = _split(data)
    values: dict[str, Any] = {}
    for key in (*_KEYS, SEQ, QUORUM, TOLERANCE):
        name = key.removeprefix("ls_")
        text = fields.get(key)
        if text is None:
            if name in Packet.__match_args__[:6]:
                raise ValueError(f"missing field {key}")
            continue
        values[name] = _number(key, text) if name in _NUMBERS else text
    for key in ("uuid", "lord_uuid", WISH):
        if len(fields.get(key, NULL_UUID).encode("utf-8", "surrogateescape")) != UUID_SIZE:
            raise ValueError(f"field {key} must be {UUID_SIZE} bytes long")
    if values.get("seq") and fields["uuid"].strip(_UUID_CHARACTERS):
        raise ValueError("invalid uuid")  # it could not be encoded in an acknowledgment
    if not fields["name"]:
        raise ValueError("empty node name")
    for key, name in _ACK_FIELDS:
        values[name] = tuple(_parse_acks(key, fields.get(key, "")))
    return Packet(
        **values,
        scroll=fields.get("scroll", ""),
        dead="dead" in fields,
        wish=fields.get(WISH, ""),
        is_firm=FIRM in fields,
    )


def _split(data: bytes) -> dict[str, str]:
    fields: dict[str, str] = {}
    key = ""
    offset = 0
    end = len(data)
    is_key = True
    while offset < end:
        size = int.from_bytes(data[offset : offset + 2], "little")
        start = offset + 2
        offset = offset + 2 + size
        if offset > end or (is_key and size == 0):
            raise ValueError("malformed key-value list")
        text = data[start:offset].decode("utf-8", "surrogateescape")
        if is_key:
            key = text
        else:
            fields[key] = text
        is_key = not is_key
    if not is_key:
        raise ValueError("the packet's last key has no value")
    return fields


def _number(key: str, text: str) -> int:
    if len(text) > _MAX_DIGITS or not (text.isascii() and text.isdigit()):
        raise ValueError(f"field {key} is not a number")
    number = int(text)
    if number >= 1 << 64:
        raise ValueError(f"field {key} is too large")
    return number


def _parse_acks(key: str, text: str) -> list[tuple[str, int]]:
    if not text:
        return []
    pairs = []
    for entry in text.split(",")[:MAX_ACKS]:
        uuid, colon, seq = entry.rpartition(":")
        if not colon or len(uuid) != UUID_SIZE:
            raise ValueError(f"malformed field {key}")
        pairs.append((uuid, _number(key, seq)))
    return pairs


def node_checksum(valor: int, uuid: str) -> int:
    """Return a node's 64-bit contribution to the membership checksum."""
    # uWSGI sums signed chars. This matters only for invalid UUIDs with bytes above 127.
    data = uuid.encode("utf-8", "surrogateescape")
    return (valor + sum(byte - 256 if byte > 127 else byte for byte in data)) % (1 << 64)
