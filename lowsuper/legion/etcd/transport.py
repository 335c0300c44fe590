"""The HTTP session for one etcd server, with the legion's certificates and known addresses."""

from __future__ import annotations

from functools import partial
lazy import socket
lazy import ssl
lazy from typing import Any

import requests
from requests.adapters import HTTPAdapter
from urllib3 import HTTPConnectionPool, HTTPSConnectionPool
from urllib3.connection import HTTPConnection, HTTPSConnection

lazy from lowsuper.legion.etcd.addresses import ServerAddresses


def create_session(addresses: ServerAddresses, context: ssl.SSLContext | None) -> requests.Session:
    """Return a session that connects only to one server."""
    session = requests.Session()
    session.trust_env = False  # ignore proxy variables and .netrc
    session.max_redirects = 0
    adapter = _Adapter(addresses, context)
    session.mount("https://", adapter)
    session.mount("http://", adapter)
    return session


class _Connection(HTTPConnection):
    """A connection that leaves the lookup of its host to `ServerAddresses`."""

    def __init__(self, *args: Any, addresses: ServerAddresses, **kwargs: Any) -> None:  # noqa: ANN401
        super().__init__(*args, **kwargs)
        self._addresses = addresses

    def _new_conn(self) -> socket.socket:
        """Open the socket. urllib3's own SOCKS support overrides the same method."""
        timeout = self.timeout if isinstance(self.timeout, float) else None
        return self._addresses.connect(timeout)


class _TlsConnection(_Connection, HTTPSConnection):
    """The same with TLS, which still verifies the host's name."""

    def connect(self) -> None:
        """Shake hands here, because urllib3 1.26 does not pass an IP address on for the check."""
        assert self.ssl_context is not None, "a legion with an https URL has a context"
        with self._new_conn() as plain:  # closes the socket unless TLS has taken it over
            self.sock = self.ssl_context.wrap_socket(plain, server_hostname=self.host)
        self.is_verified = True


class _Pool(HTTPConnectionPool):
    ConnectionCls = _Connection


class _TlsPool(HTTPSConnectionPool):
    ConnectionCls = _TlsConnection


class _Adapter(HTTPAdapter):
    """HTTP adapter that verifies certificates with the given SSL context only.

    By default, requests adds its own CA bundle and reads it for every connection.
    """

    def __init__(self, addresses: ServerAddresses, context: ssl.SSLContext | None) -> None:
        self._addresses = addresses
        self._context = context
        super().__init__(max_retries=0)

    def init_poolmanager(self, *args: Any, **kwargs: Any) -> None:  # noqa: ANN401
        if self._context is not None:
            kwargs["ssl_context"] = self._context
        super().init_poolmanager(*args, **kwargs)  # type: ignore[no-untyped-call, unused-ignore]
        pools: dict[str, Any] = {
            "http": partial(_Pool, addresses=self._addresses),
            "https": partial(_TlsPool, addresses=self._addresses),
        }
        self.poolmanager.pool_classes_by_scheme = pools

    def build_connection_pool_key_attributes(
        self,
        request: requests.PreparedRequest,
        verify: Any,  # noqa: ANN401
        cert: Any = None,  # noqa: ANN401
    ) -> Any:  # noqa: ANN401
        host, _ = super().build_connection_pool_key_attributes(request, verify, cert)
        return host, {}

    def cert_verify(self, conn: object, url: object, verify: object, cert: object) -> None:
        """Do nothing; the SSL context verifies certificates."""
