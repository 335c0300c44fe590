"""Blocking client for etcd's JSON gateway, used by the election's worker threads.

Only the generic `post` method of etcd3gw is used, because its higher-level API cannot limit the
duration of a watch. The URL paths require etcd 3.4 or later; see "gRPC gateway" in the etcd
documentation.
"""

from __future__ import annotations

import socket
import ssl
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable, Mapping
from time import monotonic
from urllib.parse import quote_from_bytes, urlsplit
lazy from typing import Any

import requests
from etcd3gw import Etcd3Client
from etcd3gw.exceptions import ConnectionFailedError, ConnectionTimeoutError, Etcd3Exception

from lowsuper.core.base import jsonline
from lowsuper.core.base.units import SECOND, Ns, format_duration
from lowsuper.legion.etcd.addresses import ServerAddresses
from lowsuper.legion.etcd.responses import request_timeout
from lowsuper.legion.etcd.states import (
    CheckHistory,
    CheckSpace,
    ClaimLordKey,
    GrantLease,
    Heartbeat,
    HistoryChecked,
    KeepAlive,
    KeepAliveResponse,
    KeysRead,
    LeaseGranted,
    LordKeyConflict,
    LordKeyHolder,
    LordKeyWritten,
    Member,
    ReadKeys,
    RegisterMember,
    ReleaseLordKey,
    RenewLordKey,
    RequestDone,
    RequestFailed,
    RevokeLease,
    WatchEnded,
    WatchKeys,
)
from lowsuper.legion.etcd.tls import create_tls_context
from lowsuper.legion.etcd.transport import create_session
lazy from lowsuper.core.spec.legion import EtcdSpec
lazy from lowsuper.legion.etcd.states import ElectionConfig, PendingRequest, Response

MAX_MEMBERS = 1024
MAX_TTL = Ns(600 * SECOND)
MAX_NAME = 256
MAX_ERROR_TEXT = 200  # characters quoted from an etcd error message

_LEASE_GONE = "requested lease not found"
_NO_SPACE = "database space exceeded"
_COMPACTED = "required revision has been compacted"
_NO_AUTH = "authentication is not enabled"
_COMMON_NAME_ERROR = "CommonName of client"
_TLS_REQUIRED_ERROR = "HTTP request to an HTTPS server"
_SET_CA = "; set legion-etcd-ca to the CA that signed the server's certificate"
_VERIFY_ADVICE = {
    **dict.fromkeys((9, 10), "; check the clocks or renew the server's certificate"),
    **dict.fromkeys((62, 64), "; use a host name or address listed in the server's certificate"),
}
"""Hints by OpenSSL X509_V_ERR code: not yet valid, expired; host name or IP mismatch."""
_SET_CERT = "set legion-etcd-cert and legion-etcd-key to credentials that the server accepts"
_TLS_ADVICE = (
    ("WRONG", "; use an http:// URL if the server does not use TLS"),
    ("ALERT", f"; {_SET_CERT}"),
    # The server's TLS alert can be lost.
    ("EOF OCCURRED", f"; if a client certificate is required, {_SET_CERT}"),
)
_TOKEN_ERRORS = (
    "invalid auth token",
    "revision of auth store is old",
    "revision in header is old",  # the same error in early releases of etcd 3.5
    "user name is empty",
)
"""etcd errors for a missing or stale token, as when authentication has just been enabled."""


class ResponseError(Exception):
    """An etcd response was invalid or reported an error."""


class SharedClientState:
    """TLS context, addresses, authentication tokens and cluster ID shared by a legion's threads."""

    def __init__(self, etcd: EtcdSpec, config: ElectionConfig) -> None:
        """Load the certificates and look up the servers, which may block.

        Raises:
            KernelError: A certificate or key file is unreadable or invalid.
        """
        self.etcd = etcd
        self.context = create_tls_context(etcd)
        patience = request_timeout(config) / SECOND / 4  # half of the time for a renewal
        self.addresses = [ServerAddresses(url, patience) for url in etcd.urls]
        self.tokens: dict[int, str] = {}  # authentication token by server index
        self.cluster = ""  # ID of the cluster that granted the last lease


def key_prefix(legion: str) -> bytes:
    """Return the prefix of a legion's etcd keys."""
    name = quote_from_bytes(legion.encode("utf-8", "surrogateescape"), safe="")
    return f"/lowsuper/legion/{name}/".encode()


class EtcdClient:
    """Executes election requests against etcd. Each thread needs its own instance."""

    def __init__(
        self,
        shared: SharedClientState,
        config: ElectionConfig,
        max_scroll: int,
        emit: Callable[[Response], None],
    ) -> None:
        """Initialize the client; connections are opened on demand.

        Args:
            shared: State shared with the other threads.
            config: Election settings.
            max_scroll: Size in bytes above which another node's scroll is ignored.
            emit: Receives the heartbeats observed during a watch.
        """
        self._shared = shared
        self._config = config
        self._max_scroll = max_scroll
        self._emit = emit
        self._prefix = key_prefix(config.legion)
        self._clients: dict[int, Etcd3Client] = {}

    def execute(self, pending: PendingRequest) -> Response:
        """Send a request and wait for the response; errors are returned as `RequestFailed`."""
        response = self._try_request(pending)
        if _blames_server(pending, response):
            self._shared.addresses[pending.server].report_failure()
            if pending.server in self._clients:
                self._clients[pending.server].session.close()  # the next request connects again
        return response

    def _try_request(self, pending: PendingRequest) -> Response:
        try:
            return self._send_authenticated(pending)
        except (Etcd3Exception, requests.RequestException, OSError) as error:
            text = server_message(error)
            lease = getattr(pending.request, "lease", 0)
            if _LEASE_GONE in text and lease:
                if isinstance(pending.request, RevokeLease):
                    return RequestDone(pending.serial)
                return RequestFailed(pending.serial, "lease not found", lease)
            reason = describe_error(error, pending.timeout)
            return RequestFailed(pending.serial, reason, is_full=_NO_SPACE in text)
        except ResponseError as error:
            return RequestFailed(pending.serial, str(error))
        except LookupError, ValueError, TypeError, AttributeError, RecursionError:
            return RequestFailed(pending.serial, "invalid etcd response")

    def close(self) -> None:
        """Close the connections."""
        for client in self._clients.values():
            client.session.close()

    def _send_authenticated(self, pending: PendingRequest) -> Response:
        client = self._client(pending.server)
        client.timeout = request_timeout(self._config) / SECOND
        try:
            self._authenticate(client, pending.server)
            return self._send(client, pending)
        except (Etcd3Exception, ResponseError) as error:
            if not any(item in server_message(error) for item in _TOKEN_ERRORS):
                raise
        self._shared.tokens.pop(pending.server, None)
        self._authenticate(client, pending.server)
        return self._send(client, pending)

    def _client(self, server: int) -> Etcd3Client:
        client = self._clients.get(server)
        if client is None:
            session = create_session(self._shared.addresses[server], self._shared.context)
            url = urlsplit(self._shared.etcd.urls[server])
            client = self._clients[server] = Etcd3Client(
                host=url.hostname or "",
                port=url.port or 2379,
                protocol=url.scheme,
                api_path="/v3/",
                session=session,
            )
        return client

    def _authenticate(self, client: Etcd3Client, server: int) -> None:
        etcd = self._shared.etcd
        tokens = self._shared.tokens
        if etcd.user is None:
            return
        if server not in tokens:
            client.session.headers.pop("Authorization", None)
            password = "" if etcd.password is None else etcd.password.text
            body = {"name": etcd.user, "password": password}
            try:
                token = self._post(client, "auth/authenticate", body)["token"]
            except Etcd3Exception as error:
                if _NO_AUTH not in server_message(error):
                    raise
                token = ""
            tokens[server] = token
        if tokens[server]:
            client.session.headers["Authorization"] = tokens[server]

    @staticmethod
    def _post(client: Etcd3Client, path: str, body: Mapping[str, object]) -> dict[str, Any]:
        response = client.post(client.get_url(path), json=body)
        if not isinstance(response, dict):
            raise TypeError
        return response

    def _check_cluster(self, header: dict[str, Any]) -> None:
        """Reject a response from a cluster other than the one that granted the lease."""
        if header["cluster_id"] != self._shared.cluster:
            raise ResponseError("server is not in the cluster that granted the lease")

    def _send(self, client: Etcd3Client, pending: PendingRequest) -> Response:  # noqa: PLR0911
        serial = pending.serial
        request = pending.request
        match request:
            case GrantLease(ttl=ttl):
                response = self._post(client, "lease/grant", {"TTL": ttl, "ID": 0})
                self._shared.cluster = response["header"]["cluster_id"]
                return LeaseGranted(serial, int(response["ID"]))
            case KeepAlive(lease=lease):
                return self._keep_alive(client, serial, lease)
            case ClaimLordKey() | RenewLordKey():
                return self._write(client, pending, request)
            case ReadKeys():
                return self._read_keys(client, serial)
            case CheckHistory():
                return self._check_history(client, serial)
            case WatchKeys(revision=revision):
                return self._watch(client, pending, revision)
            case _:
                self._change(client, request)
                return RequestDone(serial)

    def _keep_alive(self, client: Etcd3Client, serial: int, lease: int) -> Response:
        response = self._post(client, "lease/keepalive", {"ID": lease})
        if "result" not in response:
            raise ResponseError(f"server error: {sanitize(str(response['error']['message']))}")
        result = response["result"]
        self._check_cluster(result["header"])
        return KeepAliveResponse(serial, int(result.get("TTL", 0)) > 0)

    def _check_history(self, client: Etcd3Client, serial: int) -> Response:
        try:
            self._post(client, "kv/range", {"key": self._lord_key, "revision": 1})
        except Etcd3Exception as error:
            if _COMPACTED not in server_message(error):
                raise
            return HistoryChecked(serial, is_compacted=True)
        return HistoryChecked(serial, is_compacted=False)

    def _change(
        self,
        client: Etcd3Client,
        request: RegisterMember | ReleaseLordKey | RevokeLease | CheckSpace,
    ) -> None:
        config = self._config
        match request:
            case RegisterMember(lease=lease):
                value = {"name": config.name, "valor": config.valor, "scroll": config.scroll}
                key = encode64(self._prefix + b"nodes/" + config.uuid.encode())
                body = {
                    "key": key,
                    "value": encode64(jsonline.encode(value).encode()),
                    "lease": lease,
                }
                response = self._post(client, "kv/put", body)
            case ReleaseLordKey(term=term):
                delete = {"request_delete_range": {"key": self._lord_key}}
                record = {"key": encode64(self._prefix + b"released"), "value": ""}
                body = {
                    "compare": [self._compare_value(term)],
                    "success": [delete, {"request_put": record}],
                    "failure": [],
                }
                response = self._post(client, "kv/txn", body)
            case CheckSpace():
                # A full etcd refuses a transaction with a write even in the branch that is not
                # taken. Without a condition, that is always the failure branch.
                record = {"key": self._lord_key, "value": ""}
                response = self._post(client, "kv/txn", {"failure": [{"request_put": record}]})
            case RevokeLease(lease=lease):
                response = self._post(client, "lease/revoke", {"ID": lease})
        self._check_cluster(response["header"])

    @property
    def _lord_key(self) -> str:
        return encode64(self._prefix + b"lord")

    def _lord_value(self, term: int) -> str:
        """Return the value of the lord key, which is unique to a term and constant within it."""
        config = self._config
        value = {
            "uuid": config.uuid,
            "term": term,
            "ttl": config.ttl,
            "name": config.name,
            "valor": config.valor,
            "records_release": True,
        }
        return encode64(jsonline.encode(value).encode())

    def _compare_value(self, term: int) -> dict[str, object]:
        """Return a transaction condition: this node holds the lord key in `term`."""
        value = self._lord_value(term)
        return {"key": self._lord_key, "result": "EQUAL", "target": "VALUE", "value": value}

    def _write(
        self, client: Etcd3Client, pending: PendingRequest, request: ClaimLordKey | RenewLordKey
    ) -> Response:
        key = self._lord_key
        term = request.term
        compare = self._compare_value(term)
        if isinstance(request, ClaimLordKey):
            # A missing key has mod_revision 0.
            compare = {"key": key, "result": "EQUAL", "target": "MOD"}
            compare["mod_revision"] = request.revision
        body = {
            "compare": [compare],
            "success": [{"request_put": {"key": key, "value": self._lord_value(term)}}],
            "failure": [{"request_range": {"key": key}}],
        }
        response = self._post(client, "kv/txn", body)
        self._check_cluster(response["header"])
        if response.get("succeeded"):
            revision = int(response["header"]["revision"])
            return LordKeyWritten(pending.serial, term, pending.sent, revision)
        pairs = response["responses"][0]["response_range"].get("kvs", ())
        return LordKeyConflict(pending.serial, read_holder(pairs[0]) if pairs else None)

    def _read_keys(self, client: Etcd3Client, serial: int) -> Response:
        response = self._post(client, "kv/range", self._key_range())
        self._check_cluster(response["header"])
        holder = None
        members = list[Member]()
        released = 0
        for pair in response.get("kvs", ()):
            key = b64decode(pair["key"])[len(self._prefix) :]
            if key == b"lord":
                holder = read_holder(pair)
            elif key == b"released":
                released = int(pair["mod_revision"])
            elif key.startswith(b"nodes/") and len(members) < MAX_MEMBERS:
                member = read_member(key[len(b"nodes/") :], pair, self._max_scroll)
                members += [] if member is None else [member]
        revision = int(response["header"]["revision"])
        return KeysRead(serial, revision, holder, tuple(members), released)

    def _key_range(self) -> dict[str, Any]:
        end = self._prefix[:-1] + b"0"  # "0" follows "/"
        return {"key": encode64(self._prefix), "range_end": encode64(end)}

    def _watch(self, client: Etcd3Client, pending: PendingRequest, revision: int) -> Response:
        """Wait for a change, and end before the election would abandon the thread.

        Each renewal of the lord key restarts the timeout of a read. The watch therefore ends at the
        first event after `period`, or after that long without an event.
        """
        body = {"create_request": self._key_range() | {"start_revision": revision + 1}}
        period = pending.timeout / SECOND / 3
        deadline = monotonic() + period
        timeouts = (request_timeout(self._config) / SECOND, period)
        url = client.get_url("watch")
        try:
            with client.session.post(url, json=body, stream=True, timeout=timeouts) as response:
                return self._read_watch_stream(pending, response, deadline)
        except requests.Timeout:
            return WatchEnded(pending.serial)

    def _read_watch_stream(
        self, pending: PendingRequest, response: requests.Response, deadline: float
    ) -> Response:
        if response.status_code != requests.codes["ok"]:
            raise Etcd3Exception(response.text, response.reason)
        for line in response.iter_lines():
            document = jsonline.decode(line.decode()) if line else {}
            result = document.get("result", {})
            if result.get("canceled") or "error" in document:
                return WatchEnded(pending.serial)
            for event in result.get("events", ()):
                if not self._is_heartbeat(event):
                    return WatchEnded(pending.serial)
                self._emit(Heartbeat(pending.serial, read_holder(event["kv"])))
            if monotonic() >= deadline:
                return WatchEnded(pending.serial)
        raise ResponseError("connection closed by the server")

    def _is_heartbeat(self, event: dict[str, Any]) -> bool:
        """Return whether a watch event is an update of an existing lord key."""
        pair = event["kv"]
        is_put = event.get("type", "PUT") == "PUT"
        return is_put and pair["key"] == self._lord_key and int(pair.get("version", 1)) > 1


def _blames_server(pending: PendingRequest, response: Response) -> bool:
    """Return whether a request has failed in a way that another member of the cluster might not."""
    if not isinstance(response, RequestFailed) or isinstance(pending.request, WatchKeys):
        return False  # a watch also fails when it has been idle
    return not response.is_full and not response.lease


def encode64(data: bytes) -> str:
    """Encode bytes as base64 text."""
    return b64encode(data).decode()


def read_holder(pair: dict[str, Any]) -> LordKeyHolder:
    """Parse the lord key; an invalid value counts as an unknown lord with the maximum TTL."""
    revision = int(pair["mod_revision"])
    try:
        document = jsonline.decode(b64decode(pair.get("value", "")).decode())
        uuid, term, ttl = document["uuid"], document["term"], document["ttl"]
    except LookupError, ValueError, TypeError, RecursionError:
        return LordKeyHolder("", 0, MAX_TTL, revision)
    is_valid = isinstance(uuid, str) and type(term) is int and type(ttl) is int
    if not is_valid or len(uuid) > MAX_NAME or not 0 <= ttl <= MAX_TTL:
        return LordKeyHolder("", 0, MAX_TTL, revision)
    return LordKeyHolder(uuid, term, ttl, revision, document.get("records_release") is True)


def read_member(uuid: bytes, pair: dict[str, Any], max_scroll: int) -> Member | None:
    """Parse a member key; return None if its value is invalid."""
    try:
        document = jsonline.decode(b64decode(pair.get("value", "")).decode())
        name, valor, scroll = document["name"], document["valor"], document["scroll"]
        text = uuid.decode("ascii")
    except LookupError, ValueError, TypeError, RecursionError:
        return None
    is_valid = isinstance(name, str) and isinstance(scroll, str) and type(valor) is int
    if not is_valid or not 0 <= valor <= 65535 or max(len(name), len(text)) > MAX_NAME:
        return None
    if len(scroll.encode("utf-8", "surrogatepass")) > max_scroll:
        scroll = ""
    return Member(valor, name, text, int(pair.get("lease", 0)), scroll)


# Error messages.


def server_message(error: BaseException) -> str:
    """Extract etcd's error message from an exception, or return an empty string."""
    detail = getattr(error, "detail_text", None)
    if not isinstance(detail, str):
        return str(error) if isinstance(error, ResponseError) else ""
    try:
        document = jsonline.decode(detail)
        # etcd 3.6 sends `error` only in streamed responses, where it is an object.
        document = document.get("error", document)
        return str(document["message"] if isinstance(document, dict) else document)
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        return detail


def sanitize(text: str) -> str:
    """Reduce untrusted text to one short, printable line."""
    printable = "".join(char if char.isprintable() else " " for char in text[:MAX_ERROR_TEXT])
    return " ".join(printable.split())


def describe_error(error: BaseException, timeout: Ns) -> str:
    """Describe a failed request; `timeout` is the time limit that applied to it.

    The same cause always yields the same text, so that repeated errors can be suppressed.
    """
    causes = list(iter_causes(error))
    timeouts = (ConnectionTimeoutError, requests.Timeout, TimeoutError)
    if any(isinstance(item, timeouts) for item in causes):
        return f"request timed out after {format_duration(timeout)}"
    text = next(filter(None, map(_explain_cause, causes)), "")
    detail = sanitize(server_message(error))
    if _COMMON_NAME_ERROR in detail:
        # See etcd's security advisory GHSA-h8g9-6gvh-5mrc.
        return (
            "client certificates with a common name are rejected when etcd authentication is "
            "enabled; use a certificate without one"
        )
    if _TLS_REQUIRED_ERROR in detail:
        return "server requires TLS; use an https:// URL"
    if text:
        return text
    # Its detail is the repr of an exception. ConnectionFailedError may also be a server's answer.
    is_closed = any(isinstance(item, requests.ConnectionError) for item in causes)
    if is_closed or (isinstance(error, ConnectionFailedError) and not detail):
        return "connection closed by the server"
    return f"server error: {detail}" if detail else "invalid etcd response"


def _explain_cause(cause: BaseException) -> str:
    match cause:
        case ssl.SSLCertVerificationError():
            advice = _VERIFY_ADVICE.get(cause.verify_code, _SET_CA)
            return f"certificate verification failed: {sanitize(cause.verify_message)}{advice}"
        case ssl.SSLError():
            reason = sanitize(cause.reason or str(cause))
            advice = next((text for word, text in _TLS_ADVICE if word in reason.upper()), "")
            return f"TLS error: {reason}{advice}"
        case socket.gaierror():
            return f"cannot resolve host name: {cause.strerror}"
        case OSError() if cause.errno and cause.strerror:
            return f"cannot connect: {cause.strerror}"
        case _:
            return ""


def iter_causes(error: BaseException) -> Iterable[BaseException]:
    """Yield an exception and each of its direct and indirect causes once."""
    seen: set[int] = set()
    stack: list[object] = [error]
    while stack:
        item = stack.pop()
        if not isinstance(item, BaseException) or id(item) in seen:
            continue
        seen.add(id(item))
        yield item
        stack += [item.__context__, item.__cause__, getattr(item, "reason", None), *item.args]
