"""The conversion of a Compose project points out what would otherwise surprise its user."""

from __future__ import annotations

import os
import re
import shlex
from types import SimpleNamespace

import pytest

from lowsuper.convert.command import main
from lowsuper.convert.compose import container
from tests.support.pure.config_world import load_text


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
    keys += ", environment: ['A=${TAG}'], healthcheck: {test: check}"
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


@pytest.fixture
def ordinary_user(monkeypatch):
    """Make the Compose converter, and nothing else, see the user 4242."""
    system = SimpleNamespace(**{**vars(os), "geteuid": lambda: 4242})
    for name in ("converter", "volumes"):
        monkeypatch.setattr(f"lowsuper.convert.compose.{name}.os", system)


@pytest.mark.usefixtures("ordinary_user")
@pytest.mark.parametrize(
    ("user", "options", "is_noted"),
    [
        ("4242:4242", ("--images",), True),
        ("${NOT_SET_YET}", ("--images",), True),
        ("4243:4242", ("--images",), False),
        ("4242:4242", (), False),
    ],
)
def test_own_number_is_noted_and_kept(convert, user, options, is_noted):
    result = convert(f"a: {{image: x, command: y, user: '{user}'}}", options=options)
    assert bool(re.search("note: user: .*uid = 0.*real root", result.errors)) == is_noted
    assert "\nuid = 0" not in result.text


@pytest.mark.usefixtures("ordinary_user")
@pytest.mark.parametrize(
    ("volumes", "deleted"),
    [
        ("['data:/a', './src:/b', 'bound:/c']", [".volumes"]),
        ("['data:/a', './.volumes/mine:/b']", [".volumes/data"]),
        ("['data:/a', './.volumes/data/mine:/b']", []),
        ("['./src:/b', 'bound:/c']", []),
    ],
)
def test_command_that_deletes_volumes_spares_bound_directories(tmp_path, capfd, volumes, deleted):
    pytest.importorskip("yaml")
    (project := tmp_path / "it's mine").mkdir()
    (project / "compose.yaml").write_text(
        f"services: {{a: {{image: x, volumes: {volumes}}}}}\n"
        "volumes: {bound: {driver_opts: {type: none, o: bind, device: ./conf}}}"
    )
    assert main(["--images", "--accept-losses", str(project / "compose.yaml")]) == 0
    command = "note: .* unshare --map-auto --map-root-user rm -r (.*)"
    paths = shlex.split("".join(re.findall(command, capfd.readouterr().err)))
    assert paths == [str(project / each) for each in deleted]


@pytest.mark.parametrize("entry", ["'conf:/etc/a'", "{type: volume, source: conf, target: /etc/a}"])
@pytest.mark.parametrize(("flags", "suffix"), [("bind", ""), ("ro,rbind", ":ro")])
def test_plain_bind_of_a_volume_is_used(convert, tmp_path, entry, flags, suffix):
    definition = f"volumes: {{conf: {{driver_opts: {{type: none, o: '{flags}', device: ./mine}}}}}}"
    result = convert(f"a: {{image: x, volumes: [{entry}]}}", definition)
    assert result.code == 0
    assert f"\nmounts = {tmp_path}/mine:/etc/a{suffix}\n" in result.text
    assert "mkdirs" not in result.text
    assert "./mine" in convert("a: {command: x}", definition, ()).errors


def test_bound_volume_is_filled_from_the_image_only_if_it_is_empty(convert, tmp_path):
    def is_filled(entry):
        definition = "volumes: {v: {driver_opts: {type: none, o: bind, device: ./mine}}}"
        return "/mine:/a:copy\n" in convert(f"a: {{image: x, volumes: [{entry}]}}", definition).text

    (tmp_path / "mine").mkdir()
    assert is_filled("'v:/a'")
    assert not is_filled("'v:/a:nocopy'")
    assert not is_filled("'./mine:/a'")
    (tmp_path / "mine/data").touch()
    assert not is_filled("'v:/a'")


def test_device_of_a_share_is_named_without_its_options(convert):
    options = "{type: cifs, o: 'username=a,password=hidden', device: //nas/media}"
    result = convert(
        "a: {image: x, volumes: ['m:/m']}", f"volumes: {{m: {{driver_opts: {options}}}}}"
    )
    assert result.code == 1
    assert "//nas/media" in result.errors
    assert "hidden" not in result.errors + result.text


@pytest.mark.parametrize(
    ("keys", "options"),
    [
        ("type: bind", ()),
        ("type: bind, bind: {propagation: shared}", ("--images",)),
        ("type: image", ("--images",)),
    ],
)
def test_loss_names_the_paths_of_the_long_syntax(convert, keys, options):
    entry = f"{{{keys}, source: ./certs, target: /tls}}"
    result = convert(f"a: {{image: x, command: y, volumes: [{entry}]}}", options=options)
    assert "./certs:/tls" in result.errors


@pytest.mark.parametrize(
    ("service", "probe"),
    [
        ("image: x, ports: ['81:80']", "tcp:127.0.0.2:80"),
        ("image: postgres, expose: [5432]", "exec:pg_isready -h 127.0.0.2 -p 5432 -U postgres"),
        ("image: x, ports: ['81:80'], healthcheck: {test: check}", None),
        ("image: x", None),
    ],
)
def test_port_without_a_health_check_gets_a_ready_line(convert, service, probe):
    result = convert(f"a: {{{service}}}")
    assert result.code == 0
    assert re.findall(r"note: .* ready = (.*) \[a\]", result.errors) == ([probe] if probe else [])
    assert ("\nready = " in result.text) == ("healthcheck" in service)


@pytest.mark.parametrize(
    ("uid", "limit", "is_noted"),
    [(1000, "-1", True), (1000, "65", True), (1000, "64", False), (0, "-1", False)],
)
def test_limit_above_the_users_own_is_noted(
    convert, monkeypatch, capable_host, uid, limit, is_noted
):
    privileges = capable_host.replace(uid=uid, caps=frozenset(), hard_limits={"memlock": 64})
    monkeypatch.setattr(container, "read_privileges", lambda: privileges)
    result = convert(f"a: {{image: x, ulimits: {{memlock: {{soft: 1, hard: {limit}}}}}}}")
    assert result.code == 0
    assert ("note: rlimit_memlock" in result.errors) == is_noted
    assert "\nrlimit_memlock = " in result.text
