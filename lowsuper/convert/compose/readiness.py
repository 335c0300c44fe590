"""The readiness probe of a service without a health check, and the time limits of a test run."""

from __future__ import annotations

import math

from lowsuper.convert.compose import partition, servers
from lowsuper.convert.compose.network import LOOPBACK, list_names
from lowsuper.convert.compose.project import as_mapping
from lowsuper.core.base.units import SECOND, parse_duration
lazy from lowsuper.convert.compose.outline import Outline

_OTHER_LOOPBACK = "127.0.0.2"
"""Reaches a server on all addresses, but no temporary one, which listens on 127.0.0.1 at most."""
_FIRST_START = 60  # seconds for creating the data, beyond the limits of a health check
_WITHOUT_CHECK = 300  # seconds
_DOCKER_TIMES = {"interval": 30, "timeout": 30, "start_period": 0}  # seconds
_DOCKER_RETRIES = 3
_MAX_TIMEOUT = 86_400


def choose_probe(outline: Outline, port: str) -> str:
    """Return a probe for a container port that an entry point's temporary server cannot pass."""
    server = outline.server
    # On the host's network, only a tcp: probe tells the daemon from an older server.
    if server and server.port == servers.POSTGRES.port and not outline.service.get("network_mode"):
        # PostgreSQL listens before it can serve. Without -U, a uid needs an entry in /etc/passwd.
        return f"exec:pg_isready -h {_OTHER_LOOPBACK} -p {port} -U postgres"
    # A server that binds its own name listens only on the address of that name.
    may_bind_name = not server and _names_itself(outline)
    return f"tcp:{LOOPBACK if may_bind_name else _OTHER_LOOPBACK}:{port}"


def _names_itself(outline: Outline) -> bool:
    commands = (outline.expand(outline.service.get(key)) for key in ("entrypoint", "command"))
    hosts = partition.find_hosts(commands, outline.environment)
    return not hosts.isdisjoint(list_names(outline.name, outline.service, outline.values.variables))


def announce_missing_probe(outline: Outline) -> None:
    """Give the `ready` line for a service that has a port and no health check."""
    daemon = outline.values.daemon
    if outline.declared_ports and not (daemon.find("ready", "type") or daemon.disabled_by):
        line = f"ready = {choose_probe(outline, str(outline.main_port))}"
        daemon.announce(
            f"none, so nothing waits until the server listens; add {line}", "healthcheck"
        )


def exclude_temporary_server(outline: Outline, probe: str) -> str:
    """Add a condition to the probe for a health check that a temporary server could pass."""
    check = probe.removeprefix("exec:")
    if outline.server and (condition := outline.server.is_initialized):
        # Race: the temporary server can start, or exit, while the check runs.
        return f"exec:{condition} && {check} && {condition}"
    if outline.temporary_server == servers.LOOPBACK and outline.main_port:
        return f"exec:{_test_listeners([outline.main_port], '0+')} && {check}"  # on all addresses
    return probe


def delay_harmful_check(outline: Outline) -> None:
    """Keep a check from running before its server listens. Docker would wait for one interval."""
    server = outline.server
    daemon = outline.values.daemon
    if not server or not server.ports_before_check:
        return
    condition = _test_listeners([*server.ports_before_check, *outline.declared_ports], "[0-9A-F]+")
    for line in daemon.find("ready"):
        probe = f"exec:{condition} && {line.value.removeprefix('exec:')}"
        daemon.lines[daemon.lines.index(line)] = line.replace(value=probe)


def _test_listeners(ports: list[int], address: str) -> str:
    """Return a shell condition that one of some TCP ports is open, on an address that matches."""
    patterns = (f" {address}:{port:04X} 0+:0000 0A " for port in dict.fromkeys(ports))
    return f"grep -Eqs '{'|'.join(patterns)}' /proc/net/tcp /proc/net/tcp6"


def choose_timeout(outline: Outline, *, has_check: bool) -> int:
    """Return the seconds that a server may take: as long as Docker would wait, and some more."""
    if not has_check:
        return _WITHOUT_CHECK
    options = as_mapping(outline.service.get("healthcheck"))
    interval, timeout, start_period = (
        _read_seconds(outline.expand(options.get(key))) or default
        for key, default in _DOCKER_TIMES.items()
    )
    count = outline.expand(options.get("retries"))
    retries = (int(count[:9]) if count.isdecimal() else 0) or _DOCKER_RETRIES
    limit = math.ceil(start_period + retries * (interval + timeout))
    return min(limit + _FIRST_START, _MAX_TIMEOUT)


def _read_seconds(text: str) -> float:
    try:
        return parse_duration(text) / SECOND
    except ValueError:
        return 0
