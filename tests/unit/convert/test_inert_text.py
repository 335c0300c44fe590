"""Text of a converted file stays text: reading the result runs no command and reads no file."""

from __future__ import annotations

import json
import random
import re
import shlex

import pytest

from lowsuper.config.read.ini import FACT_MAGIC
from lowsuper.config.read.requests import ReadDirectory, ReadFile, RunCommand
from lowsuper.convert import command, writer
from lowsuper.convert.model import ConvertedConfig, ConvertError
from lowsuper.core.spec.template import expand
from tests.support.pure.config_world import MAIN, FakeEnvironment, load_text

pytest.importorskip("yaml")

VARIABLE = "<V>"  # becomes a variable of the format
# A value that has both parentheses of a reference, or `@(`, asks for that reference itself.
VALUES = (None, "", "@", "x@", "$", "%", ")", "))", "(")
SIGNS = ("@", "@", "@", "$", "%", "", "\\@", "'@", '"@')
JOINTS = (
    *("", "", VARIABLE, VARIABLE, VARIABLE * 2, "${V:-}", "${V:-@}", "${W:-${V:-@}}", "${V:+@}"),
    *("$(V)", "\\$(V)", "$(V:-@)", "$(V\N{MIDDLE DOT}:-@)", "%(here)", "${PWD}", "%d", "%x"),
    *("''", '""', "\\", "${#64}", "${LOWSUPER_DEFERRED_0}", "$(LOWSUPER_DEFERRED_1)", "\ufdd4"),
    "/./././.",
)
OPENINGS = ("(", "(", "(", "(", "${#40}", "")
SOURCES = ("exec://ran", "exec://ran", "/mentioned")
CLOSINGS = (")", ")", ")", VARIABLE, "$(LOWSUPER_DEFERRED_0})", ")'", ')"')
NEW_LINES = ("\nini = exec://ran", "\rini = exec://ran", "]\n[lowsuper]\nini = /mentioned\n[x")


def make_text(rng):
    if rng.random() < 0.1:
        return "x" + rng.choice(NEW_LINES)
    return "".join(map(rng.choice, (SIGNS, JOINTS, OPENINGS, SOURCES, CLOSINGS)))


def for_compose(text):
    # Compose accepts a dollar sign only before a name or a brace.
    return re.sub(r"\$(?!\{)", "$$", text).replace(VARIABLE, "${V}")


def compose(text):
    text = for_compose(text)
    keys = (
        *("image", "command", "entrypoint", "user", "working_dir", "hostname", "stop_signal"),
        *("network_mode", "platform", "unknown"),
    )
    lists = ("command", "volumes", "tmpfs", "ports", "env_file", "extra_hosts", "profiles")
    services = [
        *({key: text} for key in keys),
        *({key: [text]} for key in lists),
        {"environment": {"A": text}},
        {"environment": {text: "a"}},
        {"volumes": [{"type": "bind", "source": f"./{text}", "target": "/a"}]},
        {"volumes": [{"type": "volume", "source": "a", "target": f"/{text}"}]},
        {"healthcheck": {"test": ["CMD-SHELL", text]}},
        {"healthcheck": {"test": ["CMD", "a", text]}},
        {"depends_on": [text]},
        {text: "a"},
    ]
    base = {"image": "a:${TAG:-1}", "command": "a"}
    documents = [{"a": base | each} for each in services]
    documents.append({text: base, "b": base | {"depends_on": [text]}})
    return [to_yaml("services", each) for each in documents]


def workflow(text):
    text = text.replace("${V:-@}", "${{ matrix.at }}").replace(VARIABLE, "${{ matrix.v }}")
    keys = ("image", "command", "entrypoint", "options")
    services = [
        *({key: text} for key in keys),
        *({key: [text]} for key in ("ports", "volumes")),
        {"env": {"A": text}},
        {"options": f"--health-cmd '{text}'"},
    ]
    jobs = [
        *({"services": {"a": {"image": "a"} | each}} for each in services),
        {"services": {text: "a"}},
        *({"env": each} for each in ({"A": text}, {text: "a"})),
        *({"steps": [{"env": each}]} for each in ({"A": text}, {text: "a"})),
        {"env": {"A": "${{ matrix.text }}"}},
    ]
    base = {"services": {"a": "a"}, "strategy": {"matrix": {"at": ["@"], "text": [text]}}}
    return [to_yaml("jobs", {"a": base | each}) for each in jobs]


def to_yaml(key, value):
    return f"{key}:\n  {json.dumps(value)}\n"


def supervisord(text):
    text = text.replace("%", "%%").replace("${PWD}", "%(here)s").replace(VARIABLE, "%(ENV_V)s")
    text = text.replace("\n", "\n  ")
    program = "[program:a]\ncommand = a\n"
    keys = ("directory", "user", "stdout_logfile", "process_name", "unknown")
    return [
        *(f"{program}{key} = {text}\n" for key in keys),
        *(f"[program:a]\ncommand = {each}\n" for each in (f"a {text}", f"sh -c 'a {text}'")),
        f'{program}environment = A="{text}"\n',
        f'[supervisord]\nenvironment = A="{text}"\n{program}',
        *(f"[supervisord]\n{key} = {text}\n{program}" for key in ("directory", "logfile", "user")),
        f"[program:{text}]\ncommand = a\n",
        f"[group:{text}]\nprograms = a\n{program}",
    ]


def systemd(text):
    text = text.replace("%", "%%").replace("\\", "\\\\").replace(VARIABLE, "${V}")
    text = text.replace("\n", "\\n").replace("\r", "\\r")
    settings = (
        *("ExecStartPre=/a ", "ExecStop=/a ", "ExecReload=/bin/sh -c ", "Environment=A="),
        *("Environment=", "WorkingDirectory=/", "User=", "Group=", "EnvironmentFile=-/"),
        *("PIDFile=/", "StandardOutput=append:/", "RuntimeDirectory=", "ReadOnlyPaths=/"),
        *("LoadCredential=a:/", "Unknown=", "[Unit]\nDescription=", "[Unit]\nAfter="),
        "[Unit]\nConditionPathExists=/",
    )
    return [
        f"[Service]\nExecStart=/a {text}\n",
        f'[Service]\nExecStart=/a "{text}"\n',
        *(f"[Service]\nExecStart=/a\n{each}{text}\n" for each in settings),
    ]


def procfile(text):
    text = text.replace(VARIABLE, "${V}")
    commands = (text, f"'{text}'", f'"{text}"')
    return [*(f"a: a\nb: a {each}\n" for each in commands), f"a: a\n{text}\n"]


def uwsgi(text):
    """The options have lowsuper's own syntax, so only what uWSGI does not expand is a mention."""
    line = " ".join(text.splitlines())
    main = "[uwsgi]\nattach-daemon = a\n"
    return [
        f"[uwsgi]\n; {line}\nattach-daemon = a\n# {line}\numask = 2\n",
        f"{main}[other]\nenv = A={line}\n",
        f"{main}[{line.replace(']', '')}]\nenv = A=a\n",
        json.dumps({"uwsgi": {"attach-daemon": "a"}, "other": {"env": text}}),
    ]


CONVERSIONS = {
    "compose": (compose, "compose", {}),
    "compose-2": (compose, "compose", {"edition_2": True}),
    "images": (compose, "compose", {"images": True}),
    "tests": (compose, "compose", {"tests": True}),
    "workflow": (workflow, "", {"tests": True}),
    "supervisord": (supervisord, "supervisord", {}),
    "supervisord-2": (supervisord, "supervisord", {"edition_2": True}),
    "systemd": (systemd, "systemd", {}),
    "systemd-2": (systemd, "systemd", {"edition_2": True}),
    "procfile": (procfile, "procfile", {}),
    "procfile-2": (procfile, "procfile", {"edition_2": True}),
    "uwsgi": (uwsgi, "uwsgi", {}),
}


@pytest.fixture
def both_editions():
    """Each conversion here names its edition."""


@pytest.fixture
def convert(tmp_path, monkeypatch):
    monkeypatch.setattr(command.refusals, "find", lambda _: {})  # slow, and only adds comments
    for name in ("V", "W", "TAG"):
        monkeypatch.delenv(name, raising=False)
    path = tmp_path / "project@" / "a.service"
    path.parent.mkdir()

    def run(name, document):
        _, kind, options = CONVERSIONS[name]
        path.write_text(document)
        return command.convert_with_losses(str(path), kind, **options)[0]

    return run


def assert_inert(result, path=MAIN):
    facts = dict.fromkeys(FACT_MAGIC.values(), "0")
    result = result.replace("\n;run-env", "\nrun-env")  # as its comment advises
    for value in VALUES if "$(" in result else (None,):
        environ = {} if value is None else dict.fromkeys(("V", "W", "MATRIX_V", "MATRIX_AT"), value)
        world = FakeEnvironment({path: result}, environ, facts=facts)
        world.read(path)
        reads = (x for x in world.requests if isinstance(x, ReadFile | ReadDirectory | RunCommand))
        assert not [x for x in reads if getattr(x, "path", "") != path], (value, result)


def test_every_converter_is_covered():
    assert {kind for _, kind, _ in CONVERSIONS.values()} >= {*command.FORMATS}


@pytest.mark.parametrize("count", [40, pytest.param(400, marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", CONVERSIONS)
def test_random_text_in_any_place(convert, name, count):
    rng = random.Random(name)
    converted = 0
    for _ in range(count):
        try:
            result = convert(name, rng.choice(CONVERSIONS[name][0](make_text(rng))))
        except ConvertError:
            continue
        converted += 1
        assert_inert(result)
    assert converted > count // 3


@pytest.mark.parametrize(
    ("name", "document"),
    [
        ("workflow", workflow(f"@{VARIABLE}(exec://ran)")[9]),
        ("workflow", workflow(f"@(exec://ran {VARIABLE}")[9]),
        ("images", "services: {a: {image: a, working_dir: '/@${V}(exec://ran)'}}"),
        ("images", "services: {a: {image: a, working_dir: '/@(exec://ran ${V}'}}"),
        ("images", "services: {a: {image: a, working_dir: '/@${V}exec://ran)'}}"),
        ("images", "services: {a: {image: a, working_dir: '${PWD}(exec://ran)'}}"),
        ("supervisord", "[program:a]\ncommand = a '@(exec://ran %(ENV_HOME)s %(ENV_V)s'"),
        ("procfile", "a: a '\\' \"\\$(V)(exec://ran)\""),
        ("procfile-2", 'a: a "$(V\N{MIDDLE DOT}:-@)(exec://ran)"'),
    ],
)
def test_reference_in_pieces(convert, name, document):
    assert_inert(convert(name, document))


def test_command_with_a_symbol_before_a_variable_keeps_its_words(convert):
    result = convert("supervisord", "[program:a]\ncommand = a u@%(ENV_HOME)s 'f(x)'")
    [daemon] = load_text(result, environ={"HOME": "h"}).daemons
    assert shlex.split(expand(daemon.command.text, {})) == ["a", "u@h", "f(x)"]


def test_name_of_the_projects_directory_is_no_reference(tmp_path):
    directory = tmp_path / "@(exec:$(W:-/)$(W:-/)ran)"
    directory.mkdir(parents=True)
    (directory / "a.yaml").write_text("services: {a: {image: a, volumes: [/a, ./b:/b]}}")
    options = {"tests": True, "destination": str(directory)}
    result, _ = command.convert_with_losses(str(directory / "a.yaml"), **options)
    assert_inert(result, f"{directory}/a.ini")


@pytest.mark.parametrize("name", ["a b", "a:b", "a;b", "it's"])
def test_name_of_another_checkout_splits_no_mount(tmp_path, name):
    (tmp_path / "a.yaml").write_text("services: {a: {image: a, volumes: [/a, './b:/b:ro']}}")
    options = {"tests": True, "destination": str(tmp_path)}
    result, _ = command.convert_with_losses(str(tmp_path / "a.yaml"), **options)
    daemon = load_text(result.replace("%(here)", f"/{name}")).daemons[-1]
    assert [each.target for each in daemon.mounts] == ["/a", "/b"]
    assert all(f"/{name}/" in each.source for each in daemon.mounts)


def test_line_to_uncomment_is_one_line():
    config = ConvertedConfig()
    config.add_daemon("a").set_disabled("requires", "b\nenv = A=@(exec://ran)")
    assert_inert(writer.write(config, "/a", "compose")[0])


@pytest.mark.parametrize(
    "value", ["postgres://u:p@<V>:<V>/db", "u:<V>@tcp(<V>:1)/db", "(<V>)", "<V> (a)"]
)
def test_ordinary_text_beside_a_variable_is_kept(convert, value):
    result = convert("workflow", workflow(value)[9])
    assert f"\nrun-env = A={value.replace(VARIABLE, '$(MATRIX_V:-)')}\n" in result
