"""The agent protocol is versioned, because an older agent survives `lowsuper reexec`."""

from __future__ import annotations

from hashlib import sha256

from lowsuper.legion import messages

KNOWN = {1: "1ad232e9b14f"}
OPTIONAL = (messages.Rejoin, messages.Join, messages.StopTimeout, messages.Vacancy)
"""Messages that only an agent known to accept them gets, or that an older master can ignore."""


def test_agent_messages_match_the_protocol_version():
    forms = {
        kind.wire_name: {
            name: getattr(wanted, "wire_name", wanted.__name__) for name, wanted in fields.items()
        }
        for kind, fields in messages._TYPES.items()
        if kind not in OPTIONAL
    }
    digest = sha256(repr(sorted(forms.items())).encode()).hexdigest()[:12]
    assert KNOWN.get(messages.PROTOCOL_VERSION) == digest, (
        "the messages changed; raise messages.PROTOCOL_VERSION, then update the digest here"
    )
