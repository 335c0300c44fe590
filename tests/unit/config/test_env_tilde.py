"""In edition 2, a tilde that starts a path in a daemon's `env` is the daemon's home directory."""

from __future__ import annotations

import pytest

from lowsuper.core.spec import template
from tests.support.pure.config_world import load_text

FORMS = ("[daemon:a]\ncommand = a\nenv = {}", "attach-daemon2 = cmd=a,env={}")


def resolve(lines):
    """Return the value of the only variable, and the lines of the warnings."""
    spec = load_text(f"[lowsuper]\nedition = 2\n{lines}\n")
    [change] = spec.daemons[0].env
    variables = {"HOME": "/home/a", "PATH": "/bin"}
    value = template.expand(change.value, variables) if change.expands else change.value
    return value, [each.origin.line for each in spec.notices]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("written", "value"), [("~/data", "/home/a/data"), ("$PATH:~/bin", "/bin:/home/a/bin")]
)
def test_tilde_is_expanded_with_one_warning(form, written, value):
    assert resolve(form.format(f"A={written}")) == (value, [3 + form.count("\n")])


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("written", ["'~/data'", '"~/data"', "~", "host:~/data", "/a/~/b", "~b/c"])
def test_other_tildes_stay(form, written):
    assert resolve(form.format(f"A={written}"))[0] == written.strip("'\"")
