"""Runs `convert --tests`, and loads its result as a master would."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from lowsuper.convert.command import convert_with_losses
from tests.support.pure.config_world import load_text


def convert_suite(path, content, job=""):
    """Write and convert a file. `load` returns the daemons by name and the tests' variables."""
    pytest.importorskip("yaml")
    path.write_text(content)
    notes = []
    text, losses = convert_with_losses(f"{path}{job}", tests=True, on_note=notes.append)

    def load(text=text, **environ):
        spec = load_text(text, environ=environ)
        daemons = {each.name: each for each in spec.daemons}
        variables = dict(each.split("=", 1) for each in spec.exports)
        return SimpleNamespace(daemons=daemons, run_env=variables)

    def lines(name, key):
        """Return the values of a key in a daemon's section, as written; mounts unquoted."""
        section = text.partition(f"\n[daemon:{name}]\n")[2].partition("\n\n")[0]
        pairs = (line.partition(" = ") for line in section.splitlines())
        values = [value for found, _, value in pairs if found == key]
        return [each.replace('"', "") for each in values] if key == "mounts" else values

    def without_path(messages):
        return [each.replace(str(path.parent), "") for each in messages]

    return SimpleNamespace(
        text=text, losses=without_path(losses), notes=without_path(notes), load=load, lines=lines
    )


def naming(messages, word):
    """Return the messages that contain a word."""
    return [each for each in messages if word in each]
