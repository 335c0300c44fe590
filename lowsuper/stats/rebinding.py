"""Recognizes the request of a web page whose owner has pointed its name at this host.

The browser takes such a server for the page's own (DNS rebinding), so CORS does not apply. Only
the Host header gives the page away. Scrapers and proxies send any name there, so a browser is told
from them by the headers that the Fetch standard forbids a page to set or remove.
"""

from __future__ import annotations

REFUSAL = (
    b"HTTP/1.0 403 Forbidden\r\nConnection: close\r\nContent-Type: text/plain\r\n\r\n"
    b"Name this server by its IP address or as localhost; see lowsuper help stats-http.\n"
)


def may_be_rebound(request: bytes, allowed_origin: str, *, is_complete: bool) -> bool:
    """Return whether a request may come from a foreign page. It may be cut off within its head."""
    headers = _parse_headers(request)
    if "host" in headers and _is_safe_host(headers["host"], allowed_origin):
        return False
    if not is_complete:  # a long URL can push the other headers out
        return allowed_origin != "*"
    return "host" in headers and _is_from_browser(headers)


def _parse_headers(request: bytes) -> dict[str, str]:
    """Return the complete lines of the head, by their names in lower case."""
    headers = {}
    for line in request.decode("latin-1").split("\n")[1:-1]:
        name, colon, value = line.partition(":")
        if not colon:
            break  # a page chooses the body
        headers[name.lower()] = value.strip()
    return headers


def _is_safe_host(host: str, allowed_origin: str) -> bool:
    """Return whether no stranger can control the address of a host."""
    if allowed_origin == "*" or host.startswith("["):
        return True
    name = _strip_port(host)
    if name == _strip_port(allowed_origin.partition("://")[2]):
        return True
    is_address = name.replace(".", "").isdecimal()
    is_local = "." not in name or name.endswith((".localhost", ".local"))
    return is_address or is_local


def _strip_port(host: str) -> str:
    return host.partition(":")[0].lower()


def _is_from_browser(headers: dict[str, str]) -> bool:
    """Return whether a browser has sent a request directly, and without TLS."""
    # A browser sends Sec-Fetch-Mode only over TLS, which a proxy must have ended.
    if "sec-fetch-mode" in headers or "via" in headers:
        return False
    return "accept-language" in headers and headers.get("connection") == "keep-alive"
