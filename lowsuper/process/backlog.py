"""Determine whether an on-demand daemon has accepted a connection during its run.

A start that accepts a waiting connection does not count toward the rate limit on starts. If the
daemon's own probes could have made some of the connections, it must accept all of them.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import closing, suppress

from lowsuper.core.spec.values import CONNECTING_PROBES
from lowsuper.linux import sockdiag
from lowsuper.linux.netlink import NETLINK, SOCK_DIAG, NetlinkClient
from lowsuper.linux.primitives import _socket
from lowsuper.process.spawn import wait_readable
lazy from lowsuper.core.spec.model import DaemonSpec
lazy from lowsuper.core.spec.values import ProbeKind
lazy from lowsuper.linux.listener import Listener

_MAY_CONNECT: tuple[ProbeKind, ...] = (*CONNECTING_PROBES, "exec")


def open_sock_diag() -> closing[NetlinkClient]:
    """Return a sock_diag(7) client as a context manager."""
    kind = _socket.SOCK_RAW | _socket.SOCK_CLOEXEC
    return closing(NetlinkClient(_socket.socket(NETLINK, kind, SOCK_DIAG)))


def snapshot(spec: DaemonSpec, listeners: Iterable[Listener]) -> list[int]:
    """Return the waiting connections whose acceptance would count as progress."""
    # The connection of a probe can cause the next start, which is then probed again.
    if not any(probe and probe.kind in _MAY_CONNECT for probe in (spec.ready, spec.health)):
        with suppress(OSError):
            return _list_waiting(listeners)
    return []


def has_progressed(before: list[int], listeners: list[Listener]) -> bool:
    """Return whether the backlog is empty, or a connection in the snapshot has left it.

    Raises:
        OSError: The sock_diag(7) query failed.
    """
    if not any(wait_readable(each.fd, 0) for each in listeners):
        return True
    after = _list_waiting(listeners) if before else []
    return len(after) < len(before) or not set(before) <= set(after)


def _list_waiting(listeners: Iterable[Listener]) -> list[int]:
    with open_sock_diag() as netlink:
        return [key for each in listeners for key in sockdiag.list_backlog(netlink, each.socket)]
