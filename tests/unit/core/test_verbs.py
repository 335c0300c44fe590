"""The table of verbs agrees with the handlers, the schema, the manual and the released rules."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lowsuper import cli
from lowsuper.commands.subcommands import LOCAL_SUBCOMMANDS, SPECIFIC_OPTIONS
from lowsuper.config.instance.control import parse_rule
from lowsuper.control.protocol import BAD_REQUEST, RequestError, parse_request
from lowsuper.core.verbs import OWNER, REQUESTS, SUBCOMMANDS

ROOT = Path(__file__).resolve().parents[3]
FIELDS = {
    "names": ["web"],
    "name": "web",
    "pid": 2,
    "signal": "HUP",
    "argv": ["id"],
    "user": "root",
}


def parse(name, fields):
    return parse_request(json.dumps({"do": name} | {key: FIELDS[key] for key in fields}).encode())


def test_only_queries_are_granted_by_read():
    queries = {"hello", "status", "why", "logs", "events", "starts", "legion", "wait"}
    assert set(parse_rule("user read").verbs) == queries


@pytest.mark.parametrize("verb", REQUESTS.values(), ids=REQUESTS)
def test_rules_grant_every_request_except_those_of_the_owner(verb):
    assert (verb.name in parse_rule("user all").verbs) == (verb.access != OWNER)
    if verb.access == OWNER:
        with pytest.raises(ValueError, match="cannot grant"):
            parse_rule(f"user status,{verb.name}")


def test_rules_expand_in_the_order_that_released_masters_saved():
    read = "hello status events logs wait why legion starts"
    write = "start stop restart try-restart reset-failed reload signal diff apply adopt shutdown"
    assert " ".join(parse_rule("user read").verbs).startswith(read)
    assert " ".join(parse_rule("user all").verbs).startswith(f"{read} {write} reexec")


@pytest.mark.parametrize("verb", REQUESTS.values(), ids=REQUESTS)
def test_request_needs_exactly_its_required_fields(verb):
    assert parse(verb.name, verb.required).command == verb.name
    for missing in verb.required:
        with pytest.raises(RequestError) as caught:
            parse(verb.name, set(verb.required) - {missing})
        assert caught.value.code == BAD_REQUEST


def test_schema_lists_every_request():
    schema = json.loads((ROOT / "lowsuper/schema/control-1.json").read_text())
    assert sorted(schema["$defs"]["request"]["properties"]["do"]["enum"]) == sorted(REQUESTS)


@pytest.mark.parametrize(
    ("page", "names"), [("lowsuper-control.7", REQUESTS), ("lowsuper.8", SUBCOMMANDS)]
)
def test_manual_names_every_verb(page, names):
    text = (ROOT / f"docs/{page}.rst").read_text()
    assert [name for name in names if f"**{name}**" not in text] == []


def test_subcommands_use_exactly_the_defined_options():
    used = {option for verb in SUBCOMMANDS.values() for option in verb.options}
    assert used == {option.name for option in SPECIFIC_OPTIONS}


@pytest.mark.parametrize("name", LOCAL_SUBCOMMANDS)
def test_local_subcommand_is_dispatched(name, capfd, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    assert cli.main([name, "--help"]) == 0
    assert ("lowsuper " if name == "version" else f"lowsuper {name}") in capfd.readouterr().out
