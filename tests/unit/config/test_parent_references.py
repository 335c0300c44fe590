"""A ".." after a symbolic link is refused, and a leading one keeps its meaning."""

from __future__ import annotations

import pytest

from lowsuper.config.parent_references import REASON
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from lowsuper.process.env.envfile import read_bytes
from lowsuper.process.release import resolve_releases

WEB = "[daemon:web]\ncommand = sleep 1000\n"


@pytest.fixture
def load(tmp_path):
    (tmp_path / "releases/v1/sub").mkdir(parents=True)
    (tmp_path / "current").symlink_to("releases/v1")
    (tmp_path / "x").write_text("# beside the link")
    (tmp_path / "releases/x").write_text("# beside its target")

    def load(text, **keywords):
        (tmp_path / "a.ini").write_text(f"[lowsuper]\nedition = 2\n{text}\n")
        return load_config([str(tmp_path / "a.ini")], {}, **keywords)

    return load


@pytest.mark.parametrize(
    "text",
    [
        f"{WEB}envfile = current/../x",
        f"{WEB}envfile = -current/../x",
        f"{WEB}envfile = %(here)/current/sub/../../x",
        f"{WEB}log = current/../x",
        f"{WEB}pidfile = current/../x",
        f"{WEB}touch = current/../x",
        f"{WEB}env = A=@(current/../x)",
        "attach-daemon2 = cmd=sleep 1000,envfile=current/../x",
        "logto = current/../x",
        "hook-as-user = unlink:current/../x",
        "dotenv = -current/../x",
        "include = current/../x",
    ],
)
def test_refusal_has_both_spellings(load, tmp_path, text):
    with pytest.raises(ConfigError) as caught:
        load(text, is_reload=True)
    (problem,) = (each for each in caught.value.problems if each.reason == REASON)
    assert problem.is_error
    assert f" {tmp_path}/x " in problem.advice
    assert f" {tmp_path}/releases/x " in problem.advice


@pytest.mark.parametrize(
    "text",
    [
        "dotenv = -current/../x",
        "include = current/../x",
        "envdir = current/../releases",
        "early-envdir = current/../v1",
        "for-glob = current/../*\nendfor =",
    ],
)
def test_start_refuses_an_input_of_the_master(load, tmp_path, text):
    (tmp_path / "releases/releases").mkdir()
    with pytest.raises(ConfigError) as caught:
        load(f"{text}\n{WEB}")
    assert REASON in [each.reason for each in caught.value.problems if each.is_error]


@pytest.mark.parametrize(
    "text",
    [
        f"{WEB}envfile = %(here)/../x",
        f"{WEB}env = A=@(%(here)/../x)",
        f"set-placeholder = top=%(here)/..\n{WEB}log = %(top)/x",
        f"include = %(here)/../x\n{WEB}",
    ],
)
def test_parent_of_a_linked_configuration_directory_is_accepted(load, tmp_path, text):
    file = tmp_path / "current/a.ini"
    file.write_text(f"[lowsuper]\nedition = 2\n{text}\n")
    spec = load_config([str(file)], {}, is_reload=True)
    assert not any(each.refusal for each in spec.daemons)


def test_start_fails_only_the_daemon_with_the_path(load):
    spec = load(f"{WEB}envfile = current/../x\n[daemon:other]\ncommand = true")
    assert [each.name for each in spec.daemons if each.refusal] == ["web"]


@pytest.mark.parametrize(
    "keys",
    [
        "release = current\nenvfile = -../x",
        "chdir = current\nenvfile = ../x",
        "envfile = releases/../x",
    ],
)
def test_path_without_its_own_link_names_the_file_beside_the_link(load, tmp_path, keys):
    (web,) = resolve_releases(load(WEB + keys, is_reload=True), str(tmp_path)).daemons
    (path,) = web.envfile
    assert read_bytes(str(tmp_path / path.removeprefix("-")), 0) == b"# beside the link"
