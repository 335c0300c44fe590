"""Compose, Procfile and uWSGI conversion: other files, users, limits and loss reports."""

from __future__ import annotations

import re

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.convert.compose.container import image_reference
from lowsuper.convert.compose.yaml_loader import MAX_EXPANDED_SIZE, Loader
from lowsuper.convert.model import UNDETERMINED_USER, ConvertError
from tests.support.pure.config_world import load_text
from tests.support.pure.convert_inputs import omit_unpublished


@pytest.fixture
def convert(tmp_path):
    """Convert the first of some files; return the specification, text and loss locations."""

    def run(files, **options):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(content)
        text, losses = convert_with_losses(str(tmp_path / next(iter(files))), **options)
        locations = {
            each.partition(": ")[0].removeprefix(f"{tmp_path}/")
            for each in omit_unpublished(losses)
        }
        return load_text(text), text, locations

    return run


def service(*lines):
    """Return a project with one service, whose given keys start on line 4."""
    return {"compose.yaml": "\n    ".join(("services:\n  a:", "command: serve", *lines))}


def test_override_extends_and_include_are_merged(convert, tmp_path):
    files = service("extends: {file: base/b.yml, service: b}", "hostname: old")
    files["compose.yaml"] += "\ninclude: [more/c.yml]"
    files["base/b.yml"] = "services:\n  b:\n    user: app\n    env_file: e\n    dns: x"
    files["more/c.yml"] = "services: {c: {command: other}}"
    files["compose.override.yml"] = "services: {a: {command: new, hostname: !reset null, ipc: x}}"
    spec, _, losses = convert(files)
    included, main = spec.daemons
    assert (main.command.argv, main.user, main.hostname) == (("new",), "app", None)
    assert (main.envfile, included.chdir) == ((f"{tmp_path}/base/e",), f"{tmp_path}/more")
    assert losses == {"base/b.yml:5"}


def test_limits_and_confinement_are_converted_without_loss(convert):
    files = service(
        "deploy: {resources: {limits: {cpus: .5, memory: 1.5K}}, restart_policy: {condition: any}}",
        "ulimits: {nofile: {soft: 10, hard: 20}}",
        "cap_drop: [ALL]",
        "cap_add: [CHOWN]",
        "security_opt: ['no-new-privileges:true']",
        "network_mode: none",
    )
    spec, text, losses = convert(files)
    [daemon] = spec.daemons
    assert not losses
    assert (daemon.caps, daemon.no_new_privs, daemon.namespaces) == ((0,), True, ("net",))
    assert [each.value for each in daemon.cgroup] == ["50000 100000", "1536"]
    assert "rlimit_nofile = 10:20\n" in text
    assert daemon.restart == "always"


def test_non_root_service_gains_no_capability(convert):
    spec, _, losses = convert(service("user: app", "cap_add: [SYS_ADMIN]"))
    assert not spec.daemons[0].caps
    assert losses == {"compose.yaml:5"}


def test_dotenv_applies_to_every_key_but_secrets_are_not_copied(convert, tmp_path, monkeypatch):
    monkeypatch.setenv("OUTER", "classified")
    keys = ("image: app:${TAG:-latest}", "volumes: ['${DIR}:/a', '$PWD/b:/b']", "restart: $POLICY")
    files = service(*keys, "env_file: [$OUTER, $TOKEN]", "environment: [A=$PRIVATE]")
    files[".env"] = "TAG=v2\nDIR=./a\nPOLICY=on-failure\nTOKEN=classified\nPRIVATE=classified\n"
    spec, text, losses = convert(files, images=True)
    _, daemon = spec.daemons
    assert (daemon.image.rpartition("/")[2], daemon.restart) == ("app:v2", "on-failure")
    assert [each.source for each in daemon.mounts] == [f"{tmp_path}/a", f"{tmp_path}/b"]
    assert "classified" not in text
    assert losses == {"compose.yaml:7"}


def test_secrets_and_configs_from_files_become_mounts(convert, tmp_path):
    secrets = "secrets: [key, {source: key, target: other}, outer]"
    files = service("image: a", secrets, "configs: [c, {source: c, target: /etc/c}]")
    files["compose.yaml"] += "\nsecrets: {key: {file: ./key.txt}, outer: {external: true}}"
    files["compose.yaml"] += "\nconfigs: {c: {file: c.txt}}"
    _, text, losses = convert(files | {"key.txt": "", "c.txt": ""}, images=True)
    assert re.findall(rf"^mounts = {tmp_path}/(.*)", text, re.MULTILINE) == [
        "key.txt:/run/secrets/key:ro",
        "key.txt:/run/secrets/other:ro",
        "c.txt:/c:ro",
        "c.txt:/etc/c:ro",
    ]
    assert losses == {"compose.yaml:5"}


def test_missing_socket_does_not_become_a_directory(convert, tmp_path):
    volumes = "volumes: ['./docker.sock:/run/docker.sock', './data:/a', './data:/b']"
    spec, _, losses = convert(service("image: a", volumes), images=True)
    assert [hook.action.path for hook in spec.hooks] == [f"{tmp_path}/data"]
    assert losses == {"compose.yaml:5"}


@pytest.mark.parametrize(
    "line",
    [
        *("restart: sometimes", "restart: $NOT_SET", "scale: many", "cpus: inf", "user: [a]"),
        *("healthcheck: {disable: perhaps}", "depends_on: {a: {condition: x}}", "cap_drop: [X]"),
        'hostname: "\\0"',
    ],
)
def test_invalid_value_does_not_become_a_default(convert, line):
    with pytest.raises(ConvertError, match="line 4"):
        convert(service(line))


@pytest.mark.parametrize(
    "files",
    [
        service("build: .") | {"Dockerfile": "FROM x\nUSER node\n"},
        service("extends: {file: missing.yml, service: b}"),
        service("user: ${NOT_SET:-}"),
        {"vassals/a.ini": "[uwsgi]\nattach-daemon = serve\n"},
    ],
)
def test_unknown_user_must_be_chosen(convert, files):
    spec, _, losses = convert(files)
    assert UNDETERMINED_USER in (spec.user, spec.daemons[0].user)
    assert losses


def test_loader_counts_each_use_of_an_alias():
    value = "x" * (MAX_EXPANDED_SIZE // 100)
    at_limit = f"- &long {value}\n" + "- *long\n" * 99
    assert Loader().load(at_limit, "compose.yaml") == [value] * 100
    with pytest.raises(ConvertError):
        Loader().load(at_limit + "- *long\n", "compose.yaml")


@pytest.mark.parametrize("use", ["{command: *long}", "{extends: a}"])
def test_repeated_long_value_is_refused(convert, use):
    text = f"services:\n  a: {{command: &long {'x' * 50_000}}}\n"
    with pytest.raises(ConvertError, match="expands"):
        convert({"compose.yaml": text + "".join(f"  s{n}: {use}\n" for n in range(200))})


@pytest.mark.parametrize(
    ("name", "reference"),
    [
        ("redis:7", "docker.io/library/redis:7"),
        ("team/app:1@sha256:ab", "docker.io/team/app@sha256:ab"),
        ("localhost:5000/app@sha256:ab", "localhost:5000/app@sha256:ab"),
    ],
)
def test_image_reference(name, reference):
    assert image_reference(name) == f"docker://{reference}"


def test_images_option_converts_a_deployment_and_not_a_test_suite(convert, tmp_path):
    text = """services:
      db: {image: postgres, ports: ['5432:5432'], volumes: ['data:/var/lib/postgresql/data']}
      audit: {image: postgres, ports: ['5433:5432']}
      tests: {image: node, command: npm test, ulimits: {nofile: 64}}
    """
    spec, result, _ = convert({"compose.yaml": text}, images=True, edition_2=True)
    _, db, audit, tests = spec.daemons
    assert [str(x) for x in (*db.publish, *audit.publish)] == [
        "0.0.0.0:5432:5432",
        "0.0.0.0:5433:5432",
    ]
    assert [each.source for each in db.mounts] == [f"{tmp_path}/.volumes/data"]
    assert db.network == audit.network == tests.network
    assert (db.ready, db.start_timeout) == (None, None)
    assert "\nrlimit_nofile = 64\n" in result


def test_value_that_resembles_a_placeholder_does_not_become_one(convert):
    files = service("image: a", "environment: {A: '%(run-dir)', B: '${LOWSUPER_DEFERRED_0}'}")
    _, text, _ = convert(files, images=True, edition_2=True)
    assert "\nenv_expand = A=%${#40}run-dir)\nenv_expand = B=${LOWSUPER_DEFERRED_0}\n" in text


@pytest.mark.parametrize("requested_format", ["", "compose"])
def test_service_cannot_be_selected_like_a_section(tmp_path, requested_format):
    (tmp_path / "compose.yaml").write_text(service("image: a")["compose.yaml"])
    with pytest.raises(ConvertError):
        convert_with_losses(f"{tmp_path}/compose.yaml:a", requested_format, images=True)


def test_images_option_maps_volumes(convert, tmp_path):
    volumes = "volumes: ['./a;b:/data/in:ro,z', 'db:/data', {type: bind, source: /x, target: /y}]"
    spec, _, losses = convert(service("image: redis", "ports: ['1:2']", volumes), images=True)
    assert [(each.source, each.target, each.read_only) for each in spec.daemons[-1].mounts] == [
        (f"{tmp_path}/.volumes/db", "/data", False),
        (f"{tmp_path}/a;b", "/data/in", True),
        ("/x", "/y", False),
    ]
    assert losses == {"compose.yaml:6"}


def test_extra_hosts_take_precedence_over_services(convert):
    text = "services: {web: {image: a, extra_hosts: ['db:10.0.0.1']}, db: {image: b}}"
    _, web, _ = convert({"compose.yaml": text}, images=True)[0].daemons
    assert web.hosts == ("127.0.0.1 web", "10.0.0.1 db")


def test_named_volume_is_shared_with_an_included_file(convert):
    files = {
        "compose.yaml": "include: [sub/c.yaml]\nservices: {a: {image: a, volumes: ['v:/v']}}",
        "sub/c.yaml": "services: {b: {image: b, volumes: ['v:/v']}}",
    }
    _, first, second = convert(files, images=True)[0].daemons
    assert first.mounts == second.mounts != ()


@pytest.mark.parametrize(
    "test",
    [
        "[CMD, pg_isready]",
        "pg_isready -U $USER",
        "[CMD, /usr/bin/mysqladmin, ping, --socket=/run/a]",
        "mariadb-admin ping",
        "psql -c 'select 1'",
    ],
)
def test_database_check_is_kept_between_two_conditions(convert, test):
    files = service("image: a", "restart: always", f"healthcheck:\n      test: {test}")
    spec, _, _ = convert(files, images=True)
    _, db = spec.daemons
    before, check, after = db.ready.target.split(" && ")
    assert check == db.health.target
    assert before == after


def test_services_with_images_get_each_others_names_and_new_volumes(convert):
    text = """services:
      web: {image: a, links: ['db:sql'], extra_hosts: ['mail:10.0.0.1', 'host=host-gateway']}
      db: {image: b, networks: {back: {aliases: [pg]}}, volumes: ['a:/a:ro', 'b:/b:nocopy']}
    """
    spec, result, _ = convert({"compose.yaml": text}, images=True)
    _, web, db = spec.daemons
    assert "; extra_hosts = host:" in result  # the host has no address on the network's loopback
    assert db.hosts == ("127.0.0.1 web sql db pg",)
    assert web.hosts == (*db.hosts, "10.0.0.1 mail")
    assert [(each.read_only, each.is_volume) for each in db.mounts] == [
        (True, True),
        (False, False),
    ]


@pytest.mark.parametrize(
    ("keys", "conflicts"),
    [
        ("ports: ['8082:80']", ["80/tcp"]),
        ("expose: ['70-90']", ["80/tcp"]),
        ("ports: [{target: 80, published: 1}]", ["80/tcp"]),
        ("ports: ['80:81', '80/udp']", []),
        ("expose: [81], scale: 2", ["81/tcp"]),
    ],
)
def test_services_that_need_the_same_port_are_reported(convert, keys, conflicts):
    text = f"services:\n  a: {{image: a, ports: ['8081:80']}}\n  b: {{image: b, {keys}}}\n"
    assert (
        re.findall(r"(\d+/...): port conflict", convert({"compose.yaml": text}, images=True)[1])
        == conflicts
    )


@pytest.mark.parametrize(
    ("ports", "expected", "is_reported"),
    [
        ("'8081:80'", ["0.0.0.0:8081:80"], False),
        ("'127.0.0.1:53:53/udp', '53:53'", ["127.0.0.1:53:53/udp", "0.0.0.0:53:53"], False),
        ("'[::1]:81:80', '::1:82:80'", ["[::1]:81:80", "[::1]:82:80"], False),
        ("{target: 80, published: '81', host_ip: 10.0.0.1}", ["10.0.0.1:81:80"], False),
        ("'91-92:81-82'", ["0.0.0.0:91:81", "0.0.0.0:92:82"], False),
        ("'${UNSET_PORT:-81}:80'", ["0.0.0.0:81:80"], False),
        ("'91-99:80'", ["0.0.0.0:91:80"], True),
        ("'81:80', '[::]:81:80'", ["0.0.0.0:81:80", "[::]:81:80"], False),
        ("'81:80/udp', '[::]:81:80/udp'", ["0.0.0.0:81:80/udp"], True),
        *((x, [], True) for x in ("80", "'80-81'", "'127.0.0.1::80'", "'0:80'", "{target: 80}")),
        *((x, [], True) for x in ("'1-999:1-999'", "'1-2:1-3'", "'2-1:2-1'", "'70000:80'")),
        *((x, [], True) for x in ("'1:1/sctp'", "'localhost:1:1'", "'$UNSET_PORT'", "'a:b'")),
    ],
)
def test_ports_are_published_or_reported(convert, ports, expected, is_reported):
    spec, text, _ = convert(service("image: a", f"ports: [{ports}]"), images=True)
    assert [*map(str, spec.daemons[-1].publish)] == expected
    assert ("\n; ports = " in text) == is_reported


def test_host_port_has_one_owner(convert):
    text = "services: {a: {image: a, scale: 2, ports: ['1:1']}, b: {image: b, ports: ['1:2']}}"
    spec, text, _ = convert({"compose.yaml": text}, images=True)
    assert [each.name for each in spec.daemons if each.publish] == ["net-default", "a-1"]
    assert "[a-1, a-2]" in text
    assert "[b]" in text


@pytest.mark.parametrize(
    ("service", "is_noted"),
    [
        ("image: 'postgres:17-alpine'", True),
        ("image: postgres, environment: [POSTGRES_INITDB_ARGS=--data-checksums]", True),
        ("image: postgres, environment: {POSTGRES_INITDB_ARGS: --auth-host=md5}", False),
        ("image: postgres, network_mode: host", False),
        ("image: 'postgis/postgis:17-3.5'", True),
        ("image: 'mirror.example/pgvector/pgvector:pg17'", True),
        ("image: own, expose: [5432], environment: [POSTGRES_PASSWORD=x]", True),
        ("image: client, environment: [POSTGRES_PASSWORD=x]", False),
        ("image: bitnami/postgresql", False),
        ("image: postgrest, command: postgres", False),
    ],
)
def test_postgres_image_is_said_to_trust_its_network(convert, service, is_noted):
    _, text, _ = convert({"compose.yaml": f"services: {{db: {{{service}}}}}"}, images=True)
    assert ("scram-sha-256" in text) == is_noted


def test_network_mode_keeps_a_service_out_of_the_network(convert):
    modes = {"a": "host", "b": "none", "c": "bridge", "d": "'service:net-default'"}
    lines = "".join(f"  {name}: {{image: a, network_mode: {x}}}\n" for name, x in modes.items())
    text = f"services:\n{lines}  net-default: {{image: a}}\n"
    daemons = convert({"compose.yaml": text}, images=True)[0].daemons
    assert [each.name for each in daemons if each.network] == ["d", "net-default"]


def test_dotenv_lines_that_honcho_reads_differently_are_reported(convert):
    _, text, losses = convert({"Procfile": "web: a\n", ".env": "A=1\nexport B=2\nC=top secret\n"})
    assert losses == {".env:2"}
    assert "line 2, line 3:" in text
    assert "secret" not in text


@pytest.mark.parametrize(("other", "warnings"), [("", 0), ("limit-as = 512", 1)])
def test_converted_cron_job_causes_no_warning_and_hides_none(convert, other, warnings):
    spec = convert({"a.ini": f"[uwsgi]\ncron = 1 1 1 1 1 job\n{other}\n"})[0]
    assert (len(spec.daemons), len(spec.notices)) == (1, warnings)


def test_everything_that_uwsgi_would_also_run_is_reported(convert):
    text = "[uwsgi]\nexec-asap = a\ncron = 1 1 1 1 1 b\nini = :more\n[more]\nhook-asap = exec:c\n"
    assert "; exec-asap, cron, hook-asap: " in convert({"a.ini": text})[1]


@pytest.mark.parametrize(
    ("line", "user"), [("", "www-data"), ("uid = app", "app"), ("immediate-uid = app", "app")]
)
def test_debian_application_keeps_its_user(convert, line, user):
    spec, _, _ = convert({"etc/uwsgi/apps-enabled/a.ini": f"[uwsgi]\nattach-daemon = a\n{line}\n"})
    assert (spec.user, spec.group) == (user, "www-data")


def test_brackets_in_text_are_no_nesting(convert):
    spec, _, _ = convert(service(f"environment: {{A: '{'[{' * 200}'}}", "# " + "[" * 200))
    assert [each.value for each in spec.daemons[0].env] == ["[{" * 200]


@pytest.mark.parametrize(
    ("text", "words"),
    [("services: {}\n---\nservices: {}", "single document"), ("a: &x 1\nb: &x 2", "anchor")],
)
def test_yaml_error_has_its_subject(convert, text, words):
    with pytest.raises(ConvertError, match=words):
        convert({"compose.yaml": text})


@pytest.mark.parametrize(
    ("profiles", "dotenv", "is_manual", "is_noted"),
    [
        ("['']", "", False, False),
        ("[debug, '${P:-}']", "", False, True),
        ("['${P:-}']", "P=debug", True, False),
        ("[debug]", "", True, False),
    ],
)
def test_service_with_an_empty_profile_starts(convert, profiles, dotenv, is_manual, is_noted):
    notes = []
    files = service(f"profiles: {profiles}") | {".env": dotenv}
    spec, _, _ = convert(files, on_note=notes.append)
    assert (spec.daemons[0].start == "manual") == is_manual
    assert any("start = manual" in each for each in notes) == is_noted


def test_variable_in_the_service_of_extends_is_a_loss(convert):
    files = service("extends: {file: base.yaml, service: '${MODE:-b}'}")
    _, text, locations = convert(files | {"base.yaml": "services: {b: {user: nobody}}"})
    assert "compose.yaml:4" in locations
    assert f"\nuid = {UNDETERMINED_USER}\n" in text


@pytest.mark.parametrize("override", ["", "services: {b: {restart: always}}"])
def test_included_project_keeps_its_dotenv_below_the_outer_ones(convert, tmp_path, override):
    included = "services: {b: {command: serve $A, user: '${U}:${G}'}}"
    files = {
        "compose.yaml": "include: [mid/compose.yaml]",
        "compose.override.yaml": override,
        "mid/compose.yaml": "include: [in/compose.yaml]",
        "mid/.env": "G=3",
        "mid/in/compose.yaml": included,
        "mid/in/.env": "U=1\nG=2",
    }
    [daemon] = convert(files)[0].daemons
    assert (daemon.user, daemon.group) == ("1", "3")
    assert daemon.expand_file == tuple(f"-{tmp_path}/{x}.env" for x in ("mid/in/", "mid/", ""))


@pytest.mark.parametrize(
    ("value", "is_noted"),
    [("${A:-{a: 1}}", True), ("${A:-${B}}", False), ("$${A:-{a}}", False), ("${A:-a}{b}", False)],
)
def test_brace_in_a_default_is_noted(convert, value, is_noted):
    notes = []
    convert(service(f"environment: {{V: '{value}'}}"), on_note=notes.append)
    assert any("${#125}" in each for each in notes) == is_noted
