"""Which HTTP requests for the statistics may come from a foreign web page."""

import pytest

from lowsuper.stats.rebinding import may_be_rebound

BROWSER = "Connection: keep-alive\r\nAccept-Language: en-US\r\n"


def is_refused(host, headers=BROWSER, origin="", body=""):
    request = f"GET / HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n{body}"
    return may_be_rebound(request.encode(), origin, is_complete=True)


@pytest.mark.parametrize(
    "host", ["evil.example", "evil.example:1717", "127.0.0.1.evil.example", "localhost.example"]
)
def test_browser_is_refused_under_a_name_that_a_stranger_can_own(host):
    assert is_refused(host)
    assert is_refused(host, origin="https://admin.example")
    assert not is_refused(host, origin="*")


@pytest.mark.parametrize(
    "host", ["127.0.0.1:1717", "[::1]:1717", "localhost", "web1:80", "a.localhost", "box.local"]
)
def test_browser_may_use_an_address_or_a_local_name(host):
    assert not is_refused(host)


def test_browser_may_use_the_host_of_the_allowed_origin():
    assert not is_refused("Admin.example:1717", origin="https://admin.example")


@pytest.mark.parametrize(
    "headers",
    [
        "User-Agent: Prometheus/2.42\r\nAccept-Encoding: gzip\r\n",
        "User-Agent: python-requests\r\nConnection: keep-alive\r\n",
        "Connection: close\r\nAccept-Language: en\r\n",
        "Accept-Language: en\r\nX-Forwarded-For: 10.0.0.1\r\n",
        "Connection: Keep-Alive\r\nAccept-Language: en\r\n",
        f"{BROWSER}Sec-Fetch-Mode: cors\r\n",
        f"{BROWSER}Via: 1.1 proxy\r\n",
    ],
    ids=["prometheus", "requests", "nginx", "caddy", "apache", "tls or node", "via"],
)
def test_scrapers_and_proxies_may_use_any_name(headers):
    assert not is_refused("web1.example:9100", headers)


def test_page_cannot_pass_for_a_proxy():
    assert is_refused("evil.example", f"{BROWSER}X-Forwarded-For: 10.0.0.1\r\n")
    assert is_refused("evil.example", body="Via: 1.1 proxy\r\nHost: localhost\r\n\r\n")


@pytest.mark.parametrize(
    ("head", "expected"),
    [
        (b"GET /" + b"a" * 9000, True),
        (b"GET / HTTP/1.1\r\nHost: localhost", True),
        (b"GET / HTTP/1.1\r\nHost: evil.example\r\nCookie: a", True),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nCookie: a", False),
    ],
    ids=["url", "within host", "foreign", "local"],
)
def test_oversized_request_needs_a_safe_host(head, expected):
    assert may_be_rebound(head, "", is_complete=False) == expected
