"""Properties of the legion ciphers, available without importing a crypto library.

Key and IV sizes match OpenSSL, which uWSGI uses.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record


class CipherSuite(Record):
    """Key size, IV size and security properties of a cipher."""

    key: int  # bytes
    iv: int  # bytes; 0 if no IV is used
    weak: str = ""  # description of the weakness, if any
    modern: bool = False  # authenticated; not compatible with uWSGI nodes


_SMALL_BLOCKS = "uses 64-bit blocks"
_LEAKS_PATTERNS = "reveals identical blocks in a packet"
_REUSES_KEYSTREAM = "reuses the same keystream for every packet"
_CONTINUES_KEYSTREAM = "is incompatible with uWSGI, which continues the keystream across packets"

SUITES: dict[str, CipherSuite] = {
    "aes-256-gcm": CipherSuite(32, 12, modern=True),
    "chacha20-poly1305": CipherSuite(32, 12, modern=True),
}
for _name, _sizes, _iv, _weak in (
    ("aes", (128, 192, 256), 16, ""),
    ("camellia", (128, 192, 256), 16, ""),
    ("seed", (128,), 16, ""),
    ("sm4", (128,), 16, ""),
    ("bf", (128,), 8, _SMALL_BLOCKS),
    ("cast5", (128,), 8, _SMALL_BLOCKS),
    ("idea", (128,), 8, _SMALL_BLOCKS),
    ("des-ede3", (192,), 8, _SMALL_BLOCKS),
):
    for _bits in _sizes:
        _full = f"{_name}-{_bits}" if _name in ("aes", "camellia") else _name
        _modes = ["cbc", "cfb", "ofb"] + ["ctr"] * (_name in ("aes", "sm4"))
        for _mode in _modes:
            _reason = {"cbc": "", "ctr": _CONTINUES_KEYSTREAM}.get(_mode, _REUSES_KEYSTREAM)
            _suite = CipherSuite(_bits // 8, _iv, _weak or _reason)
            SUITES[f"{_full}-{_mode}"] = _suite
        if _name != "des-ede3":
            SUITES[f"{_full}-ecb"] = CipherSuite(_bits // 8, 0, _LEAKS_PATTERNS)
SUITES["rc4"] = CipherSuite(16, 0, _CONTINUES_KEYSTREAM)


def continues_keystream(cipher: str) -> bool:
    """Return whether uWSGI continues this cipher's keystream across packets.

    OpenSSL resets all other ciphers when uWSGI reinitializes the context. With these, a lost packet
    desynchronizes the receiver, even between two uWSGI nodes.
    """
    return SUITES[cipher].weak == _CONTINUES_KEYSTREAM
