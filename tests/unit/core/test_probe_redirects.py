"""The request that follows the redirect of an HTTP probe."""

import pytest

from lowsuper.core.events import TIMED_OUT
from lowsuper.probes.redirects import Request, follow, is_inconclusive

HOST = "Host: shop.example"
HTTPS = "X-Forwarded-Proto: https"


@pytest.mark.parametrize(
    ("headers", "location", "expected"),
    [
        ((), "/up/#top", Request("/up/", ())),
        ((), "../b/?x=//y", Request("/b/?x=//y", ())),
        ((), "?page=2", Request("/a/up?page=2", ())),
        ((), "http://127.0.0.1:8000", Request("/", ())),
        ((HOST,), "//SHOP.example:80/in", Request("/in", (HOST,))),
        ((HOST,), "https://shop.example/a/up", Request("/a/up", (HOST, HTTPS))),
        ((HOST, HTTPS), "https://shop.example/in", Request("/in", (HOST, HTTPS))),
        ((HOST, HTTPS), "https://shop.example/a/up", None),
        ((HOST,), "http://shop.example:8000/a/up/", Request("/a/up/", (HOST,))),  # as nginx does
        (("Host: shop:81",), "//shop:8000/", Request("/", ("Host: shop:81",))),
        ((HOST,), "http://shop.example:8001/a/up/", None),
        ((), "http://127.0.0.1:8001/a/up", None),
        ((HOST,), "https://shop.example@login.example/", None),
        ((), "http://[::1/", None),
        ((), "ftp://127.0.0.1:8000/", None),
    ],
)
def test_probe_stays_at_its_address(headers, location, expected):
    assert follow(Request("/a/up", headers), "127.0.0.1:8000", location) == expected


@pytest.mark.parametrize(
    ("path", "status", "cause", "expected"),
    [
        ("/login", 401, "", True),
        ("/up/", 404, "", True),
        ("/report", 0, TIMED_OUT, True),
        ("/up/", 0, TIMED_OUT, False),
        ("/login", 500, "", False),
        ("/login", 0, "", False),
    ],
)
def test_only_a_fault_of_the_server_fails_after_a_redirect(path, status, cause, expected):
    assert is_inconclusive([Request("/up", ()), Request(path, ())], status, cause) == expected
