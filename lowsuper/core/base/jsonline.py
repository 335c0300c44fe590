"""Single-line JSON encoding and decoding for the control protocol.

This module uses the C accelerator `_json` directly, because importing `json` takes longer than a
whole request.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any


class _ScannerSettings:
    """Settings for the `_json` scanner, based on the defaults of `json.loads`."""

    strict = True
    array_hook = object_hook = object_pairs_hook = None
    parse_float = float
    parse_int = int

    @staticmethod
    def parse_constant(name: str) -> float:
        """Reject NaN and Infinity, which are not valid JSON."""
        raise ValueError(f"{name} is not valid JSON")


def _reject_unserializable(value: object) -> object:
    raise TypeError(f"{type(value).__name__} is not JSON serializable")


def _build_codec() -> tuple[Callable[[str, int], tuple[Any, int]], Callable[[Any, int], Any]]:
    try:
        from _json import encode_basestring_ascii, make_encoder, make_scanner

        encode = make_encoder(
            None,
            _reject_unserializable,
            encode_basestring_ascii,
            None,
            ":",
            ",",
            False,
            False,
            False,
        )
        scan = make_scanner(_ScannerSettings)  # type: ignore[arg-type]  # duck typing
        if scan('{"a":[1]}', 0) == ({"a": [1]}, 9) and "".join(encode([{}], 0)) == "[{}]":
            return scan, encode
    except (ImportError, TypeError, AttributeError):
        pass  # this Python has a different private API, so fall back to `json`
    import json

    encoder = json.JSONEncoder(separators=(",", ":"), allow_nan=False)
    decoder = json.JSONDecoder(parse_constant=_ScannerSettings.parse_constant)
    return decoder.raw_decode, lambda value, _: [encoder.encode(value)]


_scan, _encode = _build_codec()


def encode(value: object) -> str:
    r"""Encode a value as ASCII JSON without a newline; lone surrogates become `\udcXX`.

    Raises:
        TypeError: The value is not JSON serializable.
        ValueError: The value contains a non-finite float or a circular reference.
        RecursionError: The value is nested too deeply.
    """
    return "".join(_encode(value, 0))


def decode(text: str) -> Any:  # noqa: ANN401  # depends on the data
    """Decode a single JSON value.

    Raises:
        ValueError: The text is not valid JSON, or has trailing data.
        RecursionError: The value is nested too deeply.
    """
    text = text.strip(" \t\r\n")
    try:
        value, end = _scan(text, 0)
    except StopIteration as stop:
        raise ValueError(f"expected a value at offset {stop.value}") from None
    except SystemError:
        # The scanner looks up its exception class in `json.decoder`, which is not imported.
        raise ValueError("invalid JSON syntax") from None
    if end != len(text):
        raise ValueError(f"extra data at offset {end}")
    return value
