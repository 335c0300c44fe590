"""Includes, blocks and expressions, read from real files."""

from __future__ import annotations

import pytest

from lowsuper.client.sections import write_sections
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from lowsuper.master.reexec.file_check import check_files

HEAD = "[lowsuper]\nedition = 2\n"


@pytest.fixture
def load(tmp_path):
    def run(files):
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        return load_config([str(tmp_path / next(iter(files)))], {"X": "1"})

    return run


def list_variables(spec):
    return [each.name for each in spec.env]


def test_section_of_the_current_file_after_an_include(load):
    main = HEAD + "ini = b.ini\nini = :more\nattach-daemon = a\n[more]\nenv = A=1\n"
    assert list_variables(load({"a.ini": main, "b.ini": "[lowsuper]\nenv = B=1\n"})) == ["B", "A"]


def test_wildcard_below_a_directory_with_brackets(load):
    main = HEAD + "for-glob = %(here)/d/*.ini\nini = %(_)\nendfor =\n"
    spec = load({"site [old]/a.ini": main, "site [old]/d/b.ini": "[daemon:b]\ncommand = b\n"})
    assert [each.name for each in spec.daemons] == ["b"]


def test_yaml_directives_without_a_value(load):
    pytest.importorskip("yaml")
    lines = ("edition: 2", "attach-daemon: a", "if-env: X", "env: A=1", "else:", "env: B=1")
    lines += ("endif:", "if-reload:", "env: C=1", "endif:")
    assert list_variables(load({"a.yaml": "\n  ".join(("lowsuper:", *lines))})) == ["A"]


def test_json_directives_with_null(load):
    daemon = '"command": "a", "if-env": "X", "else": null, "start": "manual", "endif": null'
    spec = load({"a.json": '{"lowsuper": {"edition": 2}, "daemon:a": {' + daemon + "}}"})
    assert spec.daemons[0].start == "auto"


@pytest.mark.parametrize("is_declared_first", [True, False])
def test_operand_that_refers_to_a_placeholder(load, is_declared_first):
    head = HEAD + "set-ph = k=2\nset-ph = n=%(k * 2)\n"
    daemon = "[daemon:a]\ncommand = a %(n + 8000)\nreplicas = %(n - 1)\n"
    spec = load({"a.ini": head + daemon if is_declared_first else daemon + head})
    assert [each.command.text for each in spec.daemons] == ["a 8004"] * 3


def test_operand_that_depends_on_the_replica(load):
    text = "set-ph = p=%(8000 + replica)\n[daemon:a]\ncommand = a %(p + 100)\nreplicas = 2\n"
    assert [x.command.text for x in load({"a.ini": HEAD + text}).daemons] == ["a 8101", "a 8102"]


def test_circular_operand(load):
    with pytest.raises(ConfigError):
        load({"a.ini": HEAD + "set-ph = p=%(p + 1)\nattach-daemon = a %(p)\n"})


def test_port_of_a_computed_address(load):
    text = "set-ph = p=8000\n[daemon:a]\ncommand = a %(port:a)\nlisten = 127.0.0.1:%(p + 1)\n"
    assert load({"a.ini": HEAD + text}).daemons[0].command.text == "a 8001"


def test_colon_in_the_directory_of_any_format(load):
    assert load({"12:30/a.json": '{"lowsuper": {"edition": 2, "attach-daemon": "a"}}'}).daemons


def test_for_readline_skips_a_byte_order_mark(load):
    main = HEAD + "for-readline = v\nenv = %(_)\nendfor =\nattach-daemon = a\n"
    assert list_variables(load({"a.ini": main, "v": "\ufeffA=1\r\n"})) == ["A"]


@pytest.mark.parametrize(
    "text", ["[uwsgi]\nattach-daemon = a %v\n", HEAD + "attach-daemon = a %(start-dir)\n"]
)
def test_deleted_working_directory(load, tmp_path, monkeypatch, text):
    (tmp_path / "gone").mkdir()
    monkeypatch.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    with pytest.raises(ConfigError):
        load({"a.ini": text})


def test_options_in_a_yaml_list_are_not_dropped(load):
    pytest.importorskip("yaml")
    with pytest.raises(ConfigError):
        load({"a.yaml": "lowsuper:\n  - uid: nobody\ndaemon:a:\n  command: a\n"})


def test_edition_1_keeps_its_replica_count_and_warns(load):
    head = "[uwsgi]\nset-ph = k=2\nset-ph = n=%(k * 2)\n"
    spec = load({"a.ini": head + "[daemon:a]\ncommand = a\nreplicas = %(n + 2)\n"})
    assert len(spec.daemons) == 2
    assert [each.origin.line for each in spec.notices] == [6]


def test_edition_1_keeps_its_inline_replica_count_and_warns(load):
    head = "[uwsgi]\nset-ph = k=2\nset-ph = n=%(k * 2)\n"
    spec = load({"a.ini": head + "attach-daemon2 = name=a,cmd=a,replicas=%(n + 2)\n"})
    assert len(spec.daemons) == 2
    assert [each.origin.line for each in spec.notices] == [4]


@pytest.mark.parametrize(
    ("lines", "named"),
    [
        ("[daemon:a]\ncommand = a\nreplicas = %(n + 1)", [7]),
        ("[daemon:a]\ncommand = a %(m + 1)\nreplicas = 3\n[lowsuper]\nset-ph = m=%(n)", [6]),
        ("set-ph = p=%(80 + replica)\n[daemon:a]\ncommand = a %(p + 1)\nreplicas = 2", [7]),
        ("attach-daemon = a\nif-exists = /%(n + 1)\nenv = A=1\nendif =", [6]),
        ("[daemon:a]\ncommand = a %(n + 1)\nlisten = :%(n + 8000)\nreplicas = %(k - 1)", []),
        ("[daemon:a]\ncommand = a\nreplicas = %(k * 2 + 1)", []),
    ],
)
def test_only_an_expression_whose_result_has_changed_is_named(load, lines, named):
    spec = load({"a.ini": f"{HEAD}set-ph = k=2\nset-ph = n=%(k * 2)\n{lines}\n"})
    assert [each.origin.line for each in spec.notices] == named


@pytest.mark.parametrize("text", ["x ", " x\t", " ", "50% ", "x\r"])
def test_dictionary_keeps_trailing_spaces(load, text):
    keys = {"command": ["a", text], "env": {"A": text}}
    sections = {"lowsuper": {"env": [f"B={text}"], "run-env": {"C": text}}, "a": keys}
    spec = load({"a.ini": write_sections(sections) + "[uwsgi]\n"})
    (daemon,) = spec.daemons
    assert [each.value for each in (*spec.env, *daemon.env)] == [text, text]
    assert spec.exports == (f"C={text}",)
    assert not spec.notices


def test_dictionary_trims_what_is_no_variable(load, tmp_path):
    options = {"include": f"{tmp_path}/b.ini ", "set-ph": {"prompt": "> "}}
    keys = {"command": "a", "chdir": "/srv ", "env": {"A": "%(prompt)"}}
    text = write_sections({"lowsuper": options, "a": keys}) + "[uwsgi]\n"
    spec = load({"a.ini": text, "b.ini": "[uwsgi]\numask = 77\n"})
    (daemon,) = spec.daemons
    assert (spec.umask, daemon.chdir, daemon.env[0].value) == (0o77, "/srv", "> ")


def test_reexec_names_a_changed_expression_without_a_fault(load):
    head = f"{HEAD}set-ph = k=2\nset-ph = n=%(k * 2)\n"
    spec = load({"a.ini": head + "[daemon:a]\ncommand = a\nreplicas = %(n + 1)\n"})
    result = check_files(spec, lambda: spec.notices, has_dropped=False)
    (line,) = result["lines"]
    assert "a.ini:7" in line
    assert not result["locations"]
