"""The conversion of a Compose project points out what would otherwise surprise its user."""

from __future__ import annotations

import os
import re
from types import SimpleNamespace

import pytest

from lowsuper.convert.command import main
from tests.support.config_world import load_text


@pytest.fixture
def convert(tmp_path, capfd):
    pytest.importorskip("yaml")

    def run(services, rest="", options=("--images",)):
        (tmp_path / "compose.yaml").write_text(f"services: {{{services}}}\n{rest}")
        code = main(["--strict", *options, str(tmp_path / "compose.yaml")])
        text, errors = capfd.readouterr()
        return SimpleNamespace(code=code, text=text, errors=errors.replace(str(tmp_path), ""))

    return run


@pytest.mark.parametrize(
    ("entry", "code"),
    [("'8080:80'", 0), ("{published: 8080, target: 80, protocol: tcp}", 0), ("'8080:81'", 1)],
)
def test_override_may_repeat_a_port(convert, tmp_path, entry, code):
    (tmp_path / "compose.override.yaml").write_text(f"services: {{a: {{ports: [{entry}]}}}}")
    result = convert("a: {image: x, ports: ['8080:80']}")
    assert result.code == code
    assert re.findall("(?m)^publish = (.*)", result.text) == ["0.0.0.0:8080:80"]


@pytest.mark.parametrize(
    ("services", "word"),
    [
        ("a: {image: x, ports: ['8080:80']}", "[::]"),
        ("a: {image: x, networks: [back]}, b: {image: x}", "back, default"),
        ("a: {image: 'x:${TAG}'}", "TAG"),
        ("a: {image: x, container_name: 'a-${TAG}'}", "TAG"),
        ("a: {image: x, command: [sh, -c, 'serve $$HOSTNAME']}", "uname -n"),
        ("a: {image: x, entrypoint: [sh, -c, 'serve $${HOSTNAME}']}", "uname -n"),
    ],
)
def test_note_is_printed_and_is_no_loss(convert, tmp_path, services, word):
    (tmp_path / ".env").write_text("TAG=one\n")
    result = convert(services)
    assert result.code == 0
    assert word in result.errors
    assert word in result.text


def test_unaffected_project_gets_no_note(convert, tmp_path):
    (tmp_path / ".env").write_text("TAG=one\n")
    keys = "ports: ['127.0.0.1:8080:80', '81:81', '[::]:81:81'], networks: [back]"
    keys += ", environment: ['A=${TAG}']"
    keys += f", user: '{os.geteuid()}'"  # the .env of any other user would be refused
    assert not convert(f"a: {{image: x, {keys}}}").errors


def test_external_network_is_a_loss_with_a_remedy(convert):
    result = convert("a: {image: x, networks: [edge]}", "networks: {edge: {external: true}}")
    assert result.code == 1
    assert re.search("edge.*publish =", result.errors)


@pytest.mark.parametrize("options", [(), ("--images",)])
def test_lost_secrets_are_named(convert, options):
    result = convert(
        "a: {image: x, command: y, secrets: [mail, {source: db_password}]}",
        "secrets: {mail: {environment: M}, db_password: {external: true}}",
        options,
    )
    assert "mail, db_password" in result.errors


def test_each_service_gets_its_own_capabilities(convert):
    service = "{0}: {{image: x, cap_drop: [ALL], cap_add: [{1}]}}".format
    errors = convert(f"{service('a', 'CHOWN')}, {service('b', 'KILL')}").errors
    assert re.findall(r"caps = (\w+):.*\[(\w)\]", errors) == [("chown", "a"), ("kill", "b")]


@pytest.mark.parametrize("source", ["image: x", "build: ."])
def test_dependency_on_a_built_service_can_be_uncommented(convert, source):
    text = convert(
        "db: {image: x}, migrate: {build: ., depends_on: [db]}, "
        f"web: {{{source}, depends_on: {{migrate: {{condition: service_completed_successfully}}}}}}"
    ).text
    assert not any("migrate" in each.requires for each in load_text(text).daemons)
    text = re.sub(r"(?m)^;(?! )", "", text).replace("image = ...", "image = docker://x")
    web = load_text(text).daemons[-1]
    assert "migrate" in web.requires
    assert "db" in web.after


@pytest.mark.parametrize(
    ("name", "environment", "is_noted"),
    [
        ("HOSTNAME", "[]", True),
        ("HOSTNAME", "[HOSTNAME=a]", False),
        ("HOSTNAME", "{HOSTNAME: a}", False),
        ("HOSTNAME_FILE", "[]", False),
    ],
)
def test_health_check_that_needs_hostname(convert, name, environment, is_noted):
    check = f"healthcheck: {{test: 'ping $${name}'}}"
    result = convert(f"a: {{image: x, {check}, environment: {environment}}}")
    assert ("note: HOSTNAME" in result.errors) == is_noted


@pytest.mark.parametrize(
    ("options", "restart", "written", "has_note"),
    [
        ("", "always", ["30s"], False),
        ("timeout: 10s", "always", [], False),
        ("timeout: 10500ms", "no", ["11s"], False),
        ("timeout: 2s, interval: 1s", "always", ["2s"], False),
        ("timeout: 2s, interval: 1s", "no", [], False),
        ("timeout: 1s, interval: 6s", "always", [], False),
        ("timeout: 500ms, interval: 100ms", "always", [], False),
        ("timeout: 2h", "no", ["3600s"], True),
        ("timeout: '${LIMIT}'", "always", [], True),
    ],
)
def test_health_check_gets_more_time_but_never_less(convert, options, restart, written, has_note):
    result = convert(f"a: {{image: x, restart: '{restart}', healthcheck: {{test: b, {options}}}}}")
    assert result.code == 0
    assert re.findall("(?m)^probe_timeout = (.*)", result.text) == written
    assert ("healthcheck.timeout" in result.errors) == has_note
