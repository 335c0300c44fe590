"""`$(NAME:-default)`."""

from __future__ import annotations

import pytest

from lowsuper.core.spec import template
from tests.support.config_world import CWD, load_text

HEAD = "[lowsuper]\nedition = 2\ninclude-env = -.env\n"
WEB = "[daemon:web]\ncommand = web\n"


def value_of(written, files=None, head=HEAD, **environ):
    spec = load_text(f"{head}{WEB}env = V={written}\n", files, environ=environ)
    (change,) = spec.daemons[0].env
    assert spec.notices == ()
    return template.expand(change.value, environ) if change.expands else change.value


@pytest.mark.parametrize(
    ("dotenv", "environ", "value"),
    [
        ("", {}, "default"),
        ("A=", {}, "default"),
        ("A=file", {}, "file"),
        ("A=file", {"A": "own"}, "own"),
        ("A=file", {"A": ""}, "default"),
        ("A='$(B:-x)'", {}, "$(B:-x)"),
    ],
)
def test_default_replaces_an_unset_or_empty_variable(dotenv, environ, value):
    assert value_of("$(A:-default)", {f"{CWD}/.env": dotenv}, **environ) == value


@pytest.mark.parametrize(
    ("written", "value"),
    [
        ("<$(A:-)>", "<>"),
        ("$(A:-f(x):-y))", "f(x):-y)"),
        ("$(A:-1)$(A:-1)$(A:-2)", "112"),
        ("$(A:-%(here)/%(daemon))", f"{CWD}/web"),
        ("$(A:-$(B))", "b"),
        ("$(A:-$(C:-c))", "c"),
        ("$(A:-$B)x", "bx"),
        ("$(B:-@(absent)$(C))", "b"),
    ],
)
def test_default_ends_at_the_matching_parenthesis_and_is_expanded(written, value):
    assert value_of(written, B="b") == value


@pytest.mark.parametrize("text", ["$(a:-x)", "$(A-x)", "$(A:=x)", "$(:-x)", "$(ls A:-x)", "$(A:-x"])
def test_other_text_stays(text):
    assert value_of(text) == text


def test_escape_and_edition_1_keep_the_text():
    assert value_of("$$(A:-x)") == "$(A:-x)"
    assert value_of("$(A:-x)", head="[uwsgi]\n", A="a") == "$(A:-x)"


def test_default_works_in_placeholders_paths_and_counts():
    head = f"{HEAD}set-ph = name=$(NAME:-more)\ninclude-env = %(name).$(SUFFIX:-env)\n"
    text = f"{head}{WEB}replicas = $(COUNT:-2)\nready = tcp:$(PORT:-1)\n"
    spec = load_text(text, {f"{CWD}/more.env": "PORT=2"})
    assert [each.ready.target for each in spec.daemons] == ["localhost:2"] * 2
