"""Parsers for the control socket's path, owner and access rules."""

from __future__ import annotations

from lowsuper.core.spec.model import ControlRule
from lowsuper.core.verbs import OWNER, READ, REQUESTS

# Released masters saved `read` and `all` in this order. With another order, an unchanged rule would
# count as changed after a re-exec. Later requests follow automatically.
_RELEASED_ORDER = (
    *("hello", "status", "events", "logs", "wait", "why", "legion", "starts"),
    *("start", "stop", "restart", "try-restart", "reset-failed", "reload", "signal"),
    *("diff", "apply", "adopt", "shutdown", "reexec"),
)
ALL_REQUESTS = tuple(
    name for name in dict.fromkeys((*_RELEASED_ORDER, *REQUESTS)) if REQUESTS[name].access != OWNER
)
"""The requests that a rule can grant."""
READ_REQUESTS = tuple(name for name in ALL_REQUESTS if REQUESTS[name].access == READ)


def parse_socket(text: str) -> str:
    """Parse the control socket path: an absolute path or `none`."""
    if text != "none" and (not text.startswith("/") or text.endswith("/")):
        raise ValueError("must be an absolute file path or none")
    return text


def parse_owner(text: str) -> tuple[str, str | None]:
    """Parse `USER[:GROUP]`; the group is None if omitted."""
    user, colon, group = text.partition(":")
    if not user or (colon and not group):
        raise ValueError("expected USER or USER:GROUP")
    return user, group or None


def parse_rule(text: str) -> ControlRule:
    """Parse an access rule: `USER|@GROUP REQUEST[,REQUEST...]|read|all`."""
    principal, _, words = text.strip().replace("\t", " ").partition(" ")
    names = [word for word in words.replace(",", " ").split() if word]
    if not principal.removeprefix("@") or not names:
        raise ValueError("expected USER or @GROUP followed by read, all or a list of requests")
    requests: list[str] = []
    for name in names:
        if name == "all":
            requests += ALL_REQUESTS
        elif name == "read":
            requests += READ_REQUESTS
        elif name in ALL_REQUESTS:
            requests.append(name)
        elif name in REQUESTS:
            raise ValueError(f"cannot grant {name}: only root and the master's owner may use it")
        else:
            raise ValueError(
                f"unknown request {name!r}; expected one of read, all, {', '.join(ALL_REQUESTS)}"
            )
    return ControlRule(principal, tuple(dict.fromkeys(requests)))


def parse_rules(text: str) -> tuple[ControlRule]:
    """Parse one occurrence of `control-allow`."""
    return (parse_rule(text),)
