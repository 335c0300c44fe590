"""An option that lowsuper adds to uWSGI's does not take its name from a placeholder."""

from __future__ import annotations

import functools
import re
import shutil
import subprocess

import pytest

from lowsuper.config.instance import options
from lowsuper.config.placeholders import DUAL
from lowsuper.core.base.errors import ConfigError
from tests.support.masters import need
from tests.support.pure.config_world import load_lines, load_text

EXTENSIONS = [name for name in options.list_implemented() if options.is_extension(name)]
VALUES = (
    *("media/img", "/srv/img", "blue", "true", "0", "660", "30s", ":9000", "A=b", "a b", "shim"),
    *("root read", "chdir", "docker://redis", "8080:80", "veth:eth0", "l http://127.0.0.1:2379"),
)
DEFINITIONS = ("{} = {}", "set = {}={}")
USES = (
    "attach-daemon = web %({})",
    "attach-daemon = web\nif-opt = {}\nenv = A=%(_)\nendif =",
    "attach-daemon = web\nif-env = UNSET\nenv = A=%({} suffix)\nendif =",
)


@functools.lru_cache(256)  # most expected results are the same for every name
def meaning(*lines):
    """Return a specification without its source text and warnings, or None if it is invalid."""
    try:
        spec = load_lines(*lines)
    except ConfigError:
        return None
    daemons = tuple(each.replace(origin=None) for each in spec.daemons)
    legions = tuple(each.replace(origin=None) for each in spec.legions)
    return spec.replace(daemons=daemons, legions=legions, origins=(), notices=())


def is_valid_for_option(name, value):
    row = options.NAMES[name]
    if row.is_flag:
        return value in ("true", "0")
    if name == "run-env":
        return "=" in value
    return meaning(f"{name} = {value}", "attach-daemon = web") is not None


@pytest.mark.slow
@pytest.mark.parametrize("name", EXTENSIONS)
@pytest.mark.parametrize("definition", DEFINITIONS)
def test_referenced_name_is_a_placeholder_unless_a_release_applied_it(name, definition):
    for value in VALUES:
        is_applied = name in DUAL and is_valid_for_option(name, value)
        for use in USES:
            option = f"{name} = {value}" if is_applied else ""
            expected = meaning(option, f"neutral = {value}", use.format("neutral"))
            assert expected is not None
            assert meaning(definition.format(name, value), use.format(name)) == expected


@pytest.mark.parametrize("name", EXTENSIONS)
def test_declared_placeholder_never_sets_the_option(name):
    for value in VALUES:
        expected = meaning(f"attach-daemon = web {value}")
        assert meaning(f"set-ph = {name}={value}", f"attach-daemon = web %({name})") == expected


def test_new_option_yields_without_being_listed(monkeypatch):
    monkeypatch.setitem(options.NAMES, "novel", options.NAMES["state-dir"])
    assert load_lines("novel = /x").state_dir == "/x"
    assert load_lines("novel = /x", "attach-daemon = web %(novel)").state_dir is None
    spec = load_lines("declare-option = novel=chdir=$1", "novel = /x")
    assert (spec.state_dir, spec.chdir) == (None, "/x")


def test_list_of_dual_options_is_closed():
    assert len(DUAL) == 38
    assert set(EXTENSIONS) >= DUAL


def test_released_option_can_be_set_and_referenced():
    spec = load_lines(
        "state-dir = /x", "instance = a/b", "attach-daemon = web %(state-dir instance)"
    )
    assert (spec.state_dir, spec.name) == ("/x", "main")
    assert spec.daemons[0].command.argv == ("web", "/xa/b")


def test_placeholder_can_come_from_the_environment():
    spec = load_lines("attach-daemon = web %(metrics)", environ={"UWSGI_METRICS": "yes"})
    assert spec.daemons[0].command.argv == ("web", "yes")


def test_invalid_option_that_nothing_refers_to_is_an_error():
    assert meaning("state-dir = relative") is None
    assert meaning("end = 10") is None


def test_image_dir_is_the_option_only_with_an_image():
    text = "[uwsgi]\nimage-dir = {}\n[daemon:a]\ncommand = web %(image-dir)\n"
    assert load_text(text.format("media/img")).notices == ()
    assert meaning("image-dir = media/img") is not None
    text += "image = docker://redis\n"
    assert load_text(text.format("/cache")).image_dir == "/cache"
    with pytest.raises(ConfigError):
        load_text(text.format("media/img"))


def test_jail_option_never_yields_silently():
    spec = load_lines("namespace = /r", "namespace-user = ture", "env = A=%(namespace-user)")
    assert [each.origin.key for each in spec.notices] == ["namespace-user"]


def test_extensions_are_the_names_that_uwsgi_does_not_know():
    need(shutil.which("uwsgi") is not None, "uwsgi")
    usage = subprocess.run(["uwsgi", "--help"], capture_output=True, text=True, check=False).stdout
    known = {
        options.normalize(name) for name in re.findall(r"^ +(?:-.\|)?--(\S+)", usage, re.MULTILINE)
    }
    assert known & set(options.list_implemented()) == options.IMPLEMENTED
