"""Find settings that need privileges the master lacks. Performs no I/O.

A daemon with such a setting would fail at every start and be retried repeatedly.
"""

from __future__ import annotations

from lowsuper.core.record import Record
from lowsuper.core.units import CAPABILITIES
from lowsuper.core.values import Problem

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from lowsuper.core.model import DaemonSpec, MasterSpec
    from lowsuper.core.values import Origin

AS_ROOT = "run lowsuper as root, or remove this setting"


class Powers(Record):
    """The capabilities and limits with which the master would start."""

    uid: int
    caps: frozenset[str]  # effective capabilities, as in capabilities(7) without CAP_
    nice: int  # lowest nice value that can be set
    oom_score: int  # current oom_score_adj, which is also the lowest that can be set
    hard: Mapping[str, int]  # hard limit of each resource; -1 means unlimited
    first_port: int  # lowest unprivileged port


def find_denied(
    spec: MasterSpec, powers: Powers, judge_writing: Callable[[str], str]
) -> Iterator[Problem]:
    """Yield a warning for each setting that would fail for lack of privileges.

    Args:
        privileges: Those of the current process, assumed to match the master's.
        check_writable: Returns an error message if a path is not writable, else "".
    """
    if spec.jail is not None and "sys_admin" not in powers.caps:
        origin = next((each for each in spec.origins if each.key.startswith("namespace")), None)
        if origin is not None:
            yield _doubt(origin, _explain(powers, "sys_admin"), advice=AS_ROOT)
    paths = {"logto": spec.logto, "logto2": spec.logto2, "daemonize": spec.daemonize}
    paths |= {"pidfile": spec.pidfile, "pidfile2": spec.pidfile2, "safe-pidfile": spec.safe_pidfile}
    for origin in spec.origins:
        if paths.get(origin.key) and (why := judge_writing(paths[origin.key] or "")):
            yield _doubt(origin, why)
    for daemon in spec.daemons:
        for key, value, cap in _list_needs(daemon, powers):
            if cap not in powers.caps:
                origin = daemon.origin.replace(key=key, value=value)
                yield _doubt(origin, _explain(powers, cap), daemon.name, AS_ROOT)
        path = daemon.log.path if daemon.log is not None and daemon.log.kind == "file" else ""
        if path and (why := judge_writing(path)):
            yield _doubt(daemon.origin.replace(key="log", value=path), why, daemon.name)


def find_denied_inside(spec: MasterSpec, powers: Powers) -> Iterator[Problem]:
    """Yield warnings for settings that fail in a jail with a user namespace, even for root."""
    for daemon in spec.daemons:
        for key, value, cap in _list_needs(daemon, powers):
            # The kernel checks these capabilities in the initial user namespace.
            if cap in ("sys_nice", "sys_resource") and key != "caps":
                reason = f"requires CAP_{cap.upper()} on the host, which the jail's root user lacks"
                origin = daemon.origin.replace(key=key, value=value)
                yield _doubt(origin, reason, daemon.name, "remove this setting")


def _doubt(origin: Origin, reason: str, daemon: str = "", advice: str = "") -> Problem:
    """Create a warning rather than an error, since another user may run the master."""
    return Problem(origin, reason, daemon, advice, is_error=False)


def _explain(powers: Powers, cap: str) -> str:
    return f"requires CAP_{cap.upper()}, which uid {powers.uid} lacks"


def _list_needs(  # noqa: C901  # one branch per setting
    daemon: DaemonSpec, powers: Powers
) -> Iterator[tuple[str, str, str]]:
    """Yield (key, value, capability) for each setting that requires a capability."""
    if daemon.ns_pid:
        yield "ns_pid", "true", "sys_admin"
    for credential in daemon.credentials:
        yield "credential", f"{credential.name}:{credential.path}", "sys_admin"
    for key, value in (
        ("namespaces", " ".join(daemon.namespaces)),
        ("netns", daemon.netns),
        ("root", daemon.root),
        ("mounts", " ".join(f"{each.source}:{each.target}" for each in daemon.mounts)),
    ):
        if value:
            yield key, value, "sys_admin"
    if daemon.nice is not None and daemon.nice < powers.nice:
        yield "nice", str(daemon.nice), "sys_nice"
    if daemon.oom_score is not None and daemon.oom_score < powers.oom_score:
        yield "oom_score", str(daemon.oom_score), "sys_resource"
    for limit in daemon.limits:
        most = powers.hard.get(limit.resource, -1)
        if most >= 0 and not 0 <= limit.hard <= most:
            yield f"rlimit_{limit.resource}", f"{limit.soft}:{limit.hard}", "sys_resource"
    for endpoint in (each.endpoint for each in daemon.listen):
        if 0 < endpoint.port < powers.first_port:  # the port is 0 for Unix sockets
            yield "listen", endpoint.text, "net_bind_service"
    for number in daemon.caps or ():
        yield "caps", CAPABILITIES[number], CAPABILITIES[number]
