"""The text of a file that a user has saved."""

from __future__ import annotations

UTF_16_MARKS = (b"\xff\xfe", b"\xfe\xff")
UTF_16_REASON = "unsupported encoding UTF-16; save the file as UTF-8"


def decode_file(data: bytes) -> str:
    """Decode UTF-8 without its byte order mark. Invalid bytes become surrogates."""
    # The codec utf-8-sig would be imported at its first use, when a jail cannot reach it.
    return data.decode("utf-8", "surrogateescape").removeprefix("\ufeff")
