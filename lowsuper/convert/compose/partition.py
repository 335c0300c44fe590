"""Divide the services of a test suite among private networks.

The members of a network share its ports. Services with the same port must therefore be apart, and
those that connect to each other must be together.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from lowsuper.convert.compose.network import find_conflicts
from lowsuper.core.base.record import Record
lazy from lowsuper.convert.compose.network import PortRange

_HOST_VARIABLE = re.compile(r"(HOST(NAME)?|SERVER|ADDR(ESS)?|NODE|SEED)S?$", re.IGNORECASE)
_ACCOUNT_VARIABLE = re.compile(r"USER|PASS|(DB|DATABASE|NAME|SCHEMA)$", re.IGNORECASE)
_WORD = re.compile(r"[\w.-]+")
_HOST = re.compile(
    r"(?:@|//)([\w.-]+)(?![\w.-]|[^\s/,]*@)"  # in a URL, but not as its user
    r"|(?<![\w.-])([\w.-]+)[: ]\d+(?![\w@.])"
    r"|(?<![\w-])(?:-h ?|-{0,2}host[ =]|--bind(?:_ip)?[ =])([\w.-]+)",
    re.IGNORECASE,
)


class Member(Record):
    """A service that needs a network. Its other fields name services."""

    ports: frozenset[PortRange] = frozenset()
    likely_ports: frozenset[PortRange] = frozenset()  # not declared, but usual for its image
    shares: tuple[str, ...] = ()  # `network_mode`, which holds even with a conflict
    uses: tuple[str, ...] = ()  # as a host or a dependency
    mentions: tuple[str, ...] = ()  # as a word, which may mean something else


def find_hosts(texts: Iterable[str], environment: Mapping[str, str]) -> set[str]:
    """Return the words that a service evidently uses as host names."""
    searched = (*texts, *environment.values())
    found = {host for text in searched for hosts in _HOST.findall(text) for host in hosts if host}
    return found | find_words(x for key, x in environment.items() if _HOST_VARIABLE.search(key))


def find_arguments(command: str, environment: Mapping[str, str]) -> set[str]:
    """Return the whole arguments and values that may be hosts, unlike a user or a database."""
    values = (value for key, value in environment.items() if not _ACCOUNT_VARIABLE.search(key))
    return {word for text in (command, *values) for word in re.split(r"""[\s,;='"]+""", text)}


def find_words(texts: Iterable[str]) -> set[str]:
    """Return all the words that could be host names."""
    return {word for text in texts for word in _WORD.findall(text)}


def divide(members: Mapping[str, Member]) -> tuple[list[list[str]], list[tuple[str, str]]]:
    """Return the services of each network, and each service with one that it cannot reach."""
    groups = {name: [name] for name in members}
    for name, other, is_forced in _list_ties(members):
        if groups[name] is not groups[other]:
            joined = groups[name] + groups[other]
            if is_forced or not _has_conflict({x: members[x].ports for x in joined}):
                groups |= dict.fromkeys(joined, joined)
    networks: list[list[str]] = []
    network_ports: list[set[PortRange]] = []  # even a likely conflict keeps a group out
    for group in {id(each): each for each in groups.values()}.values():
        ports = {x for name in group for x in members[name].ports | members[name].likely_ports}
        for network, taken in zip(networks, network_ports, strict=True):
            if not any(find_conflicts({"network": taken, "group": ports})):
                network.extend(group)
                taken.update(ports)
                break
        else:
            networks.append(list(group))
            network_ports.append(ports)
    numbers = {name: number for number, each in enumerate(networks) for name in each}
    pairs = ((name, other) for name, member in members.items() for other in member.uses)
    return networks, [(name, other) for name, other in pairs if numbers[name] != numbers[other]]


def _list_ties(members: Mapping[str, Member]) -> Iterator[tuple[str, str, bool]]:
    """Yield the pairs that belong together, the most certain first, and whether they must."""
    yield from ((name, other, True) for name, each in members.items() for other in each.shares)
    yield from ((name, other, False) for name, each in members.items() for other in each.uses)
    yield from ((name, other, False) for name, each in members.items() for other in each.mentions)


def _has_conflict(ports: Mapping[str, Iterable[PortRange]]) -> bool:
    return any(find_conflicts({name: set(each) for name, each in ports.items()}))
