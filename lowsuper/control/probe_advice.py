"""Explain the HTTP statuses that say more about a probe than about the daemon."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Mapping

    from lowsuper.core.spec.model import DaemonSpec
    from lowsuper.core.spec.values import ProbeSpec

_REDIRECTS = (300, 301, 302, 303, 307, 308)
_REFUSALS = (400, 403)
_UNAUTHORIZED = 401  # the usual response to an old token
_HELP = "see lowsuper help probe_header"


def explain_refusal(spec: DaemonSpec, statuses: Mapping[ProbeSpec, int]) -> str:
    """Return advice if the server has refused a probe's latest request, or else ""."""
    refusals = (*_REFUSALS, _UNAUTHORIZED) if spec.probe_header else _REFUSALS
    if not (fact := _describe(spec, statuses, refusals)):
        return ""
    if spec.probe_header:
        return (
            f"{fact}: the server refuses the probe's headers; check probe_header, and run lowsuper "
            "apply after a token has changed"
        )
    return f"{fact}, perhaps because the application refuses its Host header; {_HELP}"


def explain_redirect(spec: DaemonSpec, statuses: Mapping[ProbeSpec, int]) -> str:
    """Return advice if a probe has passed only on a redirect, or else ""."""
    fact = _describe(spec, statuses, _REDIRECTS)
    return fact and f"{fact}, a redirect, which passes even if the page behind it fails; {_HELP}"


def _describe(spec: DaemonSpec, statuses: Mapping[ProbeSpec, int], wanted: Container[int]) -> str:
    for title, probe in (("health check", spec.health), ("ready probe", spec.ready)):
        if probe is not None and statuses.get(probe, 0) in wanted:
            return f"the {title} got HTTP status {statuses[probe]}"
    return ""
