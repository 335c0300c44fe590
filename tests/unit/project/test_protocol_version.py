"""The C protocol is versioned, because older auxiliary processes survive `lowsuper reexec`."""

from __future__ import annotations

import re
from hashlib import sha256
from pathlib import Path

HEADERS = Path(__file__).resolve().parents[3] / "csrc" / "protocol"
MESSAGE_TYPES = (
    *("enum lowsuper_op", "struct lowsuper_message", "enum lowsuper_guard_op"),
    *("enum lowsuper_guard_flag", "struct lowsuper_guard_msg", "enum lowsuper_tee_limits"),
    *("enum lowsuper_tee_op", "struct lowsuper_tee_msg", "struct lowsuper_ring"),
    *("enum lowsuper_log_op", "struct lowsuper_log_msg", "struct lowsuper_tee_loss"),
    *("enum lowsuper_init_op", "struct lowsuper_init_message"),
)
KNOWN = {1: "a981aaedaf4d"}


def test_message_formats_match_the_protocol_version():
    """A changed layout requires a new version; a rename or an appended enum value does not."""
    text = "".join(path.read_text() for path in HEADERS.glob("*.h"))
    text = re.sub(r"/\*.*?\*/", "", text, flags=re.DOTALL)
    definitions = [re.search(rf"{each} {{.*?}};", text, re.DOTALL)[0] for each in MESSAGE_TYPES]
    digest = sha256(" ".join("".join(definitions).split()).encode()).hexdigest()[:12]
    version = int(re.search(r"LOWSUPER_PROTOCOL_VERSION = (\d+)", text)[1])
    assert KNOWN.get(version) == digest, (
        "the messages changed; if older auxiliary processes would not understand them, raise "
        "LOWSUPER_PROTOCOL_VERSION; then update the digest here"
    )
