"""The well-known server images: their ports, data directories and temporary servers."""

from __future__ import annotations

import re

from lowsuper.core.base.record import Record

SOCKET = "socket"
LOOPBACK = "loopback"


class Server(Record):
    """What the images of one server have in common."""

    names: str  # matches the last part of an image's name
    port: int
    data: str = ""  # the directory that holds all of its data
    data_parts: str = ""  # matches what can follow `data` in another usual target of a volume
    data_variable: str = ""  # names another data directory
    is_initialized: str = ""  # a shell condition that fails while a temporary server runs
    temporary: str = ""  # where such a server listens otherwise: on a SOCKET, or on LOOPBACK
    ports_before_check: tuple[int, ...] = ()  # until one is open, a check would break the server
    other_ports: tuple[int, ...] = ()  # on which it listens even if a file does not declare them


POSTGRES = Server(
    r"postgres|postgis|pgvector|pgvecto-rs|pgrouting|pgautoupgrade|timescaledb|citus|paradedb"
    r"|vchord-postgres",
    5432,
    "/var/lib/postgresql",  # PGDATA is ./data up to version 17, and then ./VERSION/docker
    r"/data(/pgdata)?|/\d+(/\w+)?",
    "PGDATA",
    temporary=SOCKET,
)
"""The official image, and those that are built on it."""
_OTHER_POSTGRES = POSTGRES.replace(names=r"postgresql|timescaledb-ha")
_DATABASES = (
    POSTGRES,
    _OTHER_POSTGRES,
    Server(r"mysql(-server)?|mariadb|percona(-server)?", 3306, "/var/lib/mysql", temporary=SOCKET),
    Server(r"redis(-stack(-server)?)?|valkey", 6379, "/data"),
    Server(
        r"mongo|mongodb(-community-server)?",
        27017,
        "/data/db",
        is_initialized="test ! -e /tmp/docker-entrypoint-temp-mongod.pid",
    ),
)
_SERVERS = (
    *_DATABASES,
    # As root, its tools create a missing Erlang cookie, which the server then cannot read.
    # Erlang's own port is open even if the one for clients has been moved.
    Server("rabbitmq", 5672, "/var/lib/rabbitmq", "/mnesia", ports_before_check=(5672, 25672)),
    Server("elasticsearch", 9200, "/usr/share/elasticsearch/data"),
    Server("opensearch", 9200, "/usr/share/opensearch/data"),
    Server(
        "clickhouse(-server)?",
        8123,
        "/var/lib/clickhouse",
        temporary=LOOPBACK,
        other_ports=(9000, 9009),
    ),
    Server("memcached", 11211),
)
CLIENT_PORTS = (*(each.port for each in _SERVERS), 1433, 1521, 1883, 4222, 9042, 9092, 26257)
"""The ports on which common servers accept clients, as opposed to peers or administrators."""
_BITNAMI = re.compile(r"(^|/)bitnami\w*/")


def find_by_image(image: str) -> Server | None:
    """Return the server in an image of any registry, or None."""
    name = re.split("[:@]", image.rpartition("/")[2])[0]
    server = next((each for each in _SERVERS if re.fullmatch(each.names, name)), None)
    if server and server.data and _BITNAMI.search(image):
        return Server(
            server.names,
            server.port,
            "/bitnami",
            r"/\w+(/data)?",
            temporary=LOOPBACK,
            other_ports=server.other_ports,
        )
    return server


def find_by_port(ports: list[int]) -> Server | None:
    """Return the database whose usual port an unknown image has, or None."""
    return next((each for each in _DATABASES if each.port in ports), None)
