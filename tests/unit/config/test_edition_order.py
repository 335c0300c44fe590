"""Lines of edition 2 whose meaning depends on the order of reading."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import CWD, load_text, problems_of

HEAD = "[lowsuper]\nedition = 2\n"
WEB = "[daemon:web]\ncommand = web\n"
BODY = "\numask = 77\nendif =\n"
LOOP = "\nenv = A=%(_)\nendfor =\n"
FILES = {
    f"{CWD}/mode": "dev\n",
    f"{CWD}/vars": "LATE=1\n",
    f"{CWD}/web.ini": "[daemon:web]\numask = 22\nenv = A=1\n",
}


def list_errors(text, files=FILES):
    """Return the key of each line that `check` refuses, and about which a start warns."""
    spec = load_text(text, files, environ={"USER": "anna"})
    return [each.origin.key for each in spec.notices if each.is_urgent]


@pytest.mark.parametrize(
    ("lines", "key"),
    [
        (f"set-ph = m=$(M:-dev)\nif-opt = m=dev{BODY}", "if-opt"),
        (f"set-ph = m=@(mode)\nif-not-opt = m=dev{BODY}", "if-not-opt"),
        (f"set-ph = a=dev\nset-ph = m=%(a)\nif-opt = m=dev{BODY}", "if-opt"),
        (f"set-ph = m=dev\nif-opt = m=$(M:-dev){BODY}", "if-opt"),
        (f"set-ph = u=$(USER)\nif-env = USER=%(u){BODY}", "if-env"),
        (f"set-ph = list=a b\nfor = %(list){LOOP}", "for"),
        (f"for = a\tb{LOOP}", "for"),
        (f"{WEB}[lowsuper]\ndotenv = vars\n[daemon:web]\nif-env = LATE{BODY}", "if-env"),
        (f"{WEB}[lowsuper]\nini = web.ini\n[daemon:web]\numask = 77\n", "umask"),
        (f"{WEB}[lowsuper]\nini = web.ini\n[daemon:web]\n[daemon:web]\numask = 77\n", "umask"),
    ],
)
def test_line_that_the_order_distorts_is_an_error(lines, key):
    assert list_errors(HEAD + lines + ("" if WEB in lines else WEB)) == [key]


@pytest.mark.parametrize(
    "lines",
    [
        f"set-ph = m=$(M:-dev)\nif-opt = m=prod{BODY}",
        f"set-ph = m=$(M:-dev)\nif-opt = m{BODY}",
        f"if-opt = m=dev{BODY}set-ph = m=$(M:-dev)\n",
        f"if-env = M\nset-ph = m=%(_)\nendif =\nset-ph = m=dev\nif-opt = m=dev{BODY}",
        f"for = $(USER) b{LOOP}",
        f"for = @(mode){LOOP}",
        f"set-ph = m=prod\nif-opt = m=@(mode){BODY}",
        f"set-ph = one=a b\nfor = %(one) c{LOOP}",
        f"{WEB}if-env = LATE{BODY}[lowsuper]\ndotenv = vars\n[daemon:web]\nenv = B=1\n",
        f"{WEB}umask = 77\n[lowsuper]\nini = web.ini\n[daemon:web]\nenv = B=1\n",
    ],
)
def test_order_makes_no_difference(lines):
    assert list_errors(HEAD + lines + ("" if WEB in lines else WEB)) == []


@pytest.mark.parametrize("shared", ["", "[daemon:*]\numask = 77\n"])
@pytest.mark.parametrize(
    ("text", "errors"),
    [
        ("$(USER)", ["command"]),
        ("'%(daemon)'", ["command"]),
        ("'%(daemon)s %(asctime)s' %(here)", []),
    ],
)
def test_inherited_reference_is_an_error(shared, text, errors):
    files = {f"{CWD}/more.ini": f"[daemon:more]\ncommand = more {text}\n"}
    assert list_errors(f"{HEAD}inherit = more.ini\n{WEB}{shared}", files) == errors


def test_advice_for_inherit_names_the_section_that_keeps_the_order():
    files = {f"{CWD}/more.ini": "[daemon:web]\nchdir = %(start-dir)\n"}
    web = f"{WEB}chdir = /overridden\n"
    (problem,) = problems_of(f"{HEAD}inherit = more.ini\n{web}", files)
    assert "in a [lowsuper] section at the end" in problem.advice
    spec = load_text(f"{HEAD}{web}[lowsuper]\nini = more.ini\n", files)
    assert spec.daemons[0].chdir == CWD


def test_edition_1_compares_as_uwsgi_does():
    spec = load_text(f"[uwsgi]\na = dev\nm = %(a)\nif-opt = m=dev{BODY}attach-daemon = web\n")
    assert spec.umask is None


def test_many_repeated_sections_stay_within_the_size_limit():
    sections = "".join(f"[daemon:web]\nenv = A{number}=1\n" for number in range(9000))
    assert list_errors(HEAD + WEB + sections) == []
