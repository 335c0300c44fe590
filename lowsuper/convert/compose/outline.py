"""What a Compose service declares about itself, with the current values of its variables."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cached_property

from lowsuper.convert.compose import network, servers
from lowsuper.convert.compose.project import as_list, as_mapping
from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.dotenv import parse_dotenv
from lowsuper.core.spec.template import expand
lazy from lowsuper.convert.compose.project import Mapping
lazy from lowsuper.convert.compose.values import ServiceValues
lazy from lowsuper.convert.compose.yaml_loader import Value

_PORT_VARIABLE = re.compile(r"PORT(_NUMBER)?$")


class Outline:
    """Answers questions about a service. The conversion reports its invalid values."""

    def __init__(
        self, service: Mapping, values: ServiceValues, read_optional: Callable[[str], str]
    ) -> None:
        self.name = values.daemon.name
        self.service = service
        self.values = values
        self._read_optional = read_optional
        self.image = self.expand(service.get("image"))
        self.server = servers.find_by_image(self.image)
        self.temporary_server = self.server.temporary if self.server else ""

    def expand(self, value: Value) -> str:
        """Return a string or a list of arguments as text, or "" for any other value."""
        if isinstance(value, list):
            return " ".join(map(self.expand, value))
        with suppress(ValueError):
            return expand(value if isinstance(value, str) else "", self.values.variables)
        return ""

    @cached_property
    def environment(self) -> dict[str, str]:
        """The variables of `env_file` and `environment`."""
        result: dict[str, str] = {}
        for entry in as_list(self.service.get("env_file")):
            name = entry.get("path") if isinstance(entry, dict) else entry
            path = os.path.join(self.values.find_directory(name), self.expand(name))
            with suppress(KernelError, ValueError):
                result |= parse_dotenv(self._read_optional(path), path, self.values.variables)
        for name, value in as_mapping(self.service.get("environment")).items():
            inherited = self.values.variables.get(name, "")
            result[name] = inherited if value is None else self.expand(value)
        return result

    def read_mounted_files(self) -> Iterator[str]:
        """Yield the text of each single file of the project in `volumes`, such as a script."""
        for entry in as_list(self.service.get("volumes")):
            value = entry.get("source") if isinstance(entry, dict) else entry
            source = self.expand(value)
            if source.startswith("."):
                path = os.path.join(self.values.find_directory(value), source.partition(":")[0])
                with suppress(ValueError):  # unreadable, or too large for a configuration
                    yield self._read_optional(path)

    @cached_property
    def declared_ports(self) -> list[int]:
        """The container's TCP ports in `ports` and `expose`, in the order of the file.

        Ranges come last, with their first port, because servers usually open those on demand.
        """
        entries = (*as_list(self.service.get("ports")), *as_list(self.service.get("expose")))
        mode = self.service.get("network_mode")
        ranges = [
            (first, last)
            for entry in entries
            for protocol, first, last in network.list_ports(
                {"ports": [entry], "network_mode": mode}, self.values.variables
            )
            if protocol == "tcp"
        ]
        return [first for first, _ in sorted(ranges, key=lambda each: each[0] != each[1])]

    @cached_property
    def usual_port(self) -> int:
        """The port of a known server that runs as in its image, or 0.

        With a command, the image may serve on another port, or only provide a client.
        """
        is_changed = any(map(self.service.get, ("command", "entrypoint")))
        is_offline = self.service.get("network_mode") == "none"
        if not self.server or is_changed or is_offline:
            return 0
        named = {value for key, value in self.environment.items() if _PORT_VARIABLE.search(key)}
        return self.server.port if named <= {str(self.server.port)} else 0

    @property
    def main_port(self) -> int:
        """The TCP port that most likely serves the clients, or 0."""
        ports = self.declared_ports
        preferred = (*([self.server.port] if self.server else []), *servers.CLIENT_PORTS)
        usual = (each for each in preferred if each in ports)
        return next(usual, ports[0] if ports else self.usual_port)

    @property
    def is_official_postgres(self) -> bool:
        """Whether the image is PostgreSQL's, or is known or configured to be built on it."""
        if self.server:
            return self.server is servers.POSTGRES
        has_port = servers.POSTGRES.port in self.declared_ports
        return has_port and "POSTGRES_PASSWORD" in self.environment
