"""Unusual but valid inputs and surroundings of `convert`."""

from __future__ import annotations

import pytest

from lowsuper.convert.command import main

PROGRAM = "[program:a]\ncommand = /bin/a\n"


def test_deleted_working_directory(tmp_path, monkeypatch):
    (tmp_path / "a.conf").write_text(PROGRAM)
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    monkeypatch.setattr("os.path.isfile", lambda _: False)  # the output is a pipe
    assert main([str(tmp_path / "a.conf")]) == 0


def test_include_pattern_skips_a_directory(tmp_path, capfd):
    (tmp_path / "conf.d/disabled").mkdir(parents=True)
    (tmp_path / "conf.d/a").write_text(PROGRAM)
    (tmp_path / "main.conf").write_text("[supervisord]\n[include]\nfiles = conf.d/*\n")
    assert main([str(tmp_path / "main.conf")]) == 0
    assert "[daemon:a]" in capfd.readouterr().out


@pytest.fixture
def compose(tmp_path, capfd):
    pytest.importorskip("yaml")

    def run(settings, rest=""):
        (tmp_path / ".volumes/v").mkdir(parents=True)
        (tmp_path / "a.yml").write_text(f"services: {{a: {{image: a, {settings}}}}}\n{rest}")
        assert main(["--images", "--strict", str(tmp_path / "a.yml")]) == 0
        return capfd.readouterr().out

    return run


def test_other_spellings_of_false_are_no_loss(compose):
    compose("read_only: False, tty: no", "networks: {n: {internal: False, external: FALSE}}")


def test_long_syntax_creates_the_source_on_request(compose):
    mount = "{type: bind, source: ./new, target: /a, bind: {create_host_path: true}}"
    assert "mkdirs:" in compose(f"volumes: [{mount}]")


@pytest.mark.parametrize(("options", "is_copied"), [("", True), ("nocopy: True", False)])
def test_converted_volume_options_are_no_loss(compose, options, is_copied):
    mount = f"{{type: volume, source: v, target: /a, volume: {{{options}}}}}"
    assert (":/a:copy" in compose(f"volumes: [{mount}]")) == is_copied


def test_empty_default_leaves_a_key_unset(compose):
    text = compose('hostname: "${A_NAME:-}", mem_limit: "${A_SIZE:-}", cpus: "${A_COUNT:-}"')
    assert "\nhostname" not in text
    assert "\ncgroup" not in text


@pytest.mark.parametrize(
    ("options", "is_created"),
    [("", True), ("create_host_path: no", False), ('create_host_path: "${A_FLAG:-false}"', False)],
)
def test_bind_options_create_the_source_by_default(compose, options, is_created):
    mount = f"{{type: bind, source: ./new, target: /a, bind: {{{options}}}}}"
    assert ("mkdirs:" in compose(f"volumes: [{mount}]")) == is_created
