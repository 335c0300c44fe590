"""`$(NAME:-default)`."""

from __future__ import annotations

import pytest

from lowsuper.config.advice.diagnostics import format_problem
from lowsuper.core.spec import template
from tests.support.pure.config_world import CWD, load_text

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


@pytest.mark.parametrize(
    "text", ["$(a:-x)", "$(A-x)", "$(A:=.o)", "$(:-x)", "$(ls A:-x)", "$(A:-x"]
)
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


def warnings_about(lines, envfile="", **environ):
    spec = load_text(f"{HEAD}{WEB}{lines}\n", {f"{CWD}/own": envfile}, environ=environ)
    assert "hunter2" not in str([format_problem(each) for each in spec.notices])
    return [each.origin.key for each in spec.notices]


@pytest.mark.parametrize(
    "line",
    [
        "env = KEY=$(KEY:?hunter2)",
        'env = URL="pg://app:$(KEY:?required)@db"',
        "env = MODE=$(MODE:=hunter2)",
        "env = DIR=$(DATA:=./data)",
        "env = FLAG=$(DEBUG:+-v)",
        "env = MODE=$(MODE-hunter2)",
        "env = A=$(B:-$(C:?required))",
        "env = DIR=$(DIR:-~/hunter2)",
        'env = TITLE=$(TITLE:-"hunter2 b")',
        "pre_start = prepare --mode $(MODE:=x)",
    ],
)
def test_form_that_only_a_shell_knows_is_reported(line):
    assert warnings_about(line, KEY="1") == [line.split()[0]]


@pytest.mark.parametrize(
    "line",
    [
        "env = OBJ=$(SRC:=.o)",
        "env = OBJECTS=$(OBJ-y)",
        "env = KEY='$(KEY:?required)'",
        "env = KEY=$$(KEY:?required)",
        "env = KEY=${KEY:?required}$(KEY)",
        'env = HOSTS=$(HOSTS:-["a","b"])',
        "env = RANGE=$(RANGE:-~1.2)",
        'pre_start = echo $((KEY-1)) $(GREETING:-"a b") $(DIR:-~/x)',
    ],
)
def test_intended_text_is_not_reported(line):
    assert warnings_about(line, KEY="1") == []


@pytest.mark.parametrize(
    "lines",
    [
        "env = A=$(A:-default)",
        "env = A=$(A:-%(here)/data)",
        "pre_start = prepare $(A:-default)\nreplicas = 2",
        "env = B=%(a)\n[lowsuper]\nset-placeholder = a=$(A:-default)",
    ],
)
def test_default_that_beats_an_envfile_is_reported_once(lines):
    lines = f"envfile = own\n{lines}"
    assert warnings_about(lines, "A=hunter2") == [lines.split()[3]]
    assert warnings_about(lines, "A=hunter2", A="given") == []
    assert warnings_about(lines, "A=") == warnings_about(lines, "OTHER=1") == []


@pytest.mark.parametrize(
    ("lines", "envfile"),
    [
        ("env = A=$(A:-default)", "A=default"),
        ("env = A=$(A:-%(here)/data)", f"A={CWD}/data"),
        ("env = A=${A:-default}", "A=other"),
        ("env = A=default\npre_start = prepare $(A:-default)", "A=other"),
    ],
)
def test_default_that_agrees_with_the_daemons_value_is_not_reported(lines, envfile):
    assert warnings_about(f"envfile = own\n{lines}", envfile) == []
