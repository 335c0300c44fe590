"""Invalid uses of `namespace-publish`."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import problems_of

JAIL = "namespace = /jail"
BAD_VALUES = ("80", "0:80", "80:65536", "80:80/sctp", "localhost:80:80", "::1:80:80", ":80:80")
CONFLICTS = (
    "namespace-net = false",
    "namespace-net = blue",
    "namespace-net-link = veth:tap0",
    "namespace-net-link = veth:eth0,address=10.9.0.2/24,gateway=10.9.0.1",
    "namespace-publish = 0.0.0.0:80:81",
)


@pytest.mark.parametrize(
    ("lines", "value"),
    [
        *((JAIL, value) for value in BAD_VALUES),
        *((f"{JAIL}\n{line}", "80:80") for line in CONFLICTS),
        ("", "80:80"),
    ],
)
def test_error_names_the_line(lines, value):
    text = f"[uwsgi]\nattach-daemon = a\n{lines}\nnamespace-publish = {value}\n"
    (problem,) = [each for each in problems_of(text) if each.is_error]
    assert problem.origin.line == text.count("\n")


@pytest.mark.parametrize(
    "prefix", [f"{JAIL}\nnamespace-", "[daemon:web]\ncommand = x\nnetwork = n\n"]
)
@pytest.mark.parametrize(("address", "names_pasta"), [("[::]", True), ("127.0.0.1", False)])
def test_refusal_of_a_second_address_names_pasta_if_that_is_the_cause(prefix, address, names_pasta):
    head, _, scope = prefix.rpartition("\n")
    ports = (f"{scope}publish = {each}:8080:80/pasta" for each in ("0.0.0.0", address))
    [problem] = problems_of("\n".join(("[lowsuper]", head, *ports, "")))
    assert ("pasta" in problem.advice) == names_pasta
