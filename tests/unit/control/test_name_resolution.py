"""A daemon can vanish while the names of a request are being resolved."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lowsuper.control.protocol import RequestError
from lowsuper.master.handlers.context import RequestContext
from tests.support.pure.config_world import load_text


def resolve_while_b_vanishes(*names):
    daemons = load_text("[daemon:a]\ncommand = x\n[daemon:b]\ncommand = x\n").daemons
    before = {each.name: each for each in daemons}
    table = SimpleNamespace(specs=before, configured=before)
    context = SimpleNamespace(supervisor=SimpleNamespace(table=table, specs={"a": before["a"]}))
    steps = RequestContext.resolve(context, names)
    try:
        while True:
            next(steps)
    except StopIteration as end:
        return end.value


def test_pattern_selects_the_daemons_that_remain():
    assert resolve_while_b_vanishes("*") == ["a"]


@pytest.mark.parametrize("names", [("a", "b"), ("b*",)])
def test_request_fails_if_what_it_names_is_gone(names):
    with pytest.raises(RequestError):
        resolve_while_b_vanishes(*names)
