"""`help` and `convert` lead to the guides, whatever surrounds the installation."""

from __future__ import annotations

import importlib
import os

import pytest

import lowsuper
from lowsuper import cli
from lowsuper.commands import help as entry
from lowsuper.convert.command import detect_format


@pytest.mark.parametrize("topic", ["node", "pm2", "php"])
def test_help_names_the_guide_for_node_and_php(capfd, topic):
    assert cli.main(["help", topic]) == 0
    assert "node-php.rst" in capfd.readouterr().out


@pytest.mark.parametrize("topic", ["supervisorctl", "systemctl", "runit", "sv", "s6", "inittab"])
def test_help_names_the_guide_for_another_supervisor(capfd, topic):
    assert cli.main(["help", topic]) == 0
    assert os.path.isfile(path := capfd.readouterr().out.split()[-1])
    assert path.endswith("/switching.rst")


def test_convert_names_the_guide_for_a_directory(capfd, tmp_path):
    assert cli.main(["convert", str(tmp_path)]) == 1
    output, error = capfd.readouterr()
    assert not output
    assert "switching.rst" in error


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("ecosystem.config.js", "module.exports = {\n  apps: [{ script: 'a.js' }]\n}\n"),
        ("pm2.config.cjs", "module.exports = {\napps: [{\nscript: 'a.js'\n}]}\n"),
        ("ecosystem.json", '{\n  "apps": [{"script": "a.js"}]\n}\n'),
        ("process.yml", "apps:\n  - script: a.js\n"),
    ],
)
def test_convert_names_the_guide_for_a_pm2_file(capfd, tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert cli.main(["convert", str(tmp_path / name)]) == 1
    output, error = capfd.readouterr()
    assert not output
    assert "node-php.rst" in error


@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("ecosystem.yml", "services:\n  apps:\n    command: a\n", "compose"),
        ("Procfile.js", "apps: node a.js\n", "procfile"),
        ("processes", "apps: node a.js\n", "procfile"),
        ("node.js", "[program:a]\ncommand = node a.js\n", "supervisord"),
        ("a.yml", "apps: 1\nuwsgi:\n  attach-daemon: a\n", "uwsgi"),
    ],
)
def test_supported_file_is_not_taken_for_one_of_pm2(name, text, kind):
    assert detect_format(name, text) == kind


@pytest.mark.parametrize(
    "closed", ["shop/venv/share", "shop/venv/share/doc/lowsuper", "shop/venv/lib/csrc"]
)
def test_help_skips_a_directory_that_it_cannot_examine(capfd, monkeypatch, tmp_path, closed):
    """A link to an overlong name fails as a closed directory does, but also for root."""
    (tmp_path / "share/doc/lowsuper").mkdir(parents=True)
    (tmp_path / "share/doc/lowsuper/tutorial.rst").touch()
    (tmp_path / closed).parent.mkdir(parents=True)
    os.symlink("x" * 300, tmp_path / closed)
    # Both are needed later, when the package is no longer in its place.
    entry.load_entries()
    importlib.import_module("lowsuper.commands.help_options")
    monkeypatch.setattr(lowsuper, "__path__", [str(tmp_path / "shop/venv/lib/lowsuper")])
    assert cli.main(["help", "tutorial"]) == 0
    assert cli.main(["help", "replcas"]) == 1
    output, error = capfd.readouterr()
    assert f"{tmp_path}/share/doc/lowsuper/tutorial.rst" in output
    assert "replicas" in error
