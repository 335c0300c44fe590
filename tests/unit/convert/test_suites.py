"""`convert --tests` for a Compose file: ports, data, readiness and networks."""

from __future__ import annotations

import os
import re

import pytest

from lowsuper.convert.command import main
from lowsuper.convert.compose import publish
from lowsuper.convert.compose.partition import Member, divide, find_hosts
from tests.support.pure.config_world import FakeEnvironment
from tests.support.pure.convert_suites import convert_suite, naming


@pytest.fixture
def convert(tmp_path):
    def run(*services, rest=""):
        text = "services:\n" + "".join(f"  {each}\n" for each in services) + rest
        return convert_suite(tmp_path / "compose.yaml", text)

    return run


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["compose.yaml"], 0),
        (["--edition", "2", "--images", "compose.yaml"], 0),
        (["--edition", "1", "compose.yaml"], 2),
        (["compose.yaml:job"], 1),
        (["--from", "procfile", "compose.yaml"], 1),
    ],
)
def test_command_line(tmp_path, monkeypatch, capfd, arguments, code):
    pytest.importorskip("yaml")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("services:\n  a: {image: x, ports: ['81:80']}")
    assert main(["--tests", "--strict", *arguments]) == code
    text = capfd.readouterr().out
    assert ("\nedition = 2\n" in text and "\nimage = " in text) == (code == 0)


def test_ports_stay_and_only_those_of_dockers_choice_are_free(convert):
    ports = "'5433:5432', '127.0.0.3:81:80', 82, '0:83', '53:53/udp', {target: 84}, '${P:-85}:85'"
    result = convert(f"a: {{image: x, ports: [{ports}], environment: {{URL: 'http://a:80'}}}}")
    assert result.lines("a", "publish") == [
        "5433:5432",
        "127.0.0.3:81:80",
        "%(free-port:a-82):82",
        "%(free-port:a-83):83",
        "53:53/udp",
        "%(free-port:a-84):84",
        "$(P:-85):85",
    ]
    assert result.lines("a", "env") == ["URL=http://a:80"]
    assert not result.losses
    assert not result.load().run_env
    assert naming(result.notes, "%(free-port:a-82)")


def test_variable_with_a_whole_mapping_keeps_its_host_port(convert):
    result = convert("a: {image: x, ports: ['${BOTH:-81:80}']}")
    assert result.lines("a", "publish") == ["81:80"]
    assert naming(result.notes, "BOTH")


def test_port_that_only_root_can_publish_is_noted(convert, monkeypatch, capable_host):
    user = capable_host.replace(uid=1000, caps=frozenset())
    monkeypatch.setattr(publish, "read_privileges", lambda: user)
    result = convert("a: {image: x, ports: ['80:80', '1024:81']}")
    assert naming(result.notes, "ports = 80:")
    assert result.lines("a", "publish") == ["80:80", "1024:81"]


def test_host_port_of_two_services_is_a_loss(convert):
    result = convert("a: {image: x, ports: ['81:80']}", "b: {image: x, ports: ['81:82']}")
    assert naming(result.losses, "[b]")


@pytest.mark.parametrize(
    ("image", "default", "changed"),
    [
        ("postgres:${V:-16}", "docker.io/library/postgres:16", "docker.io/library/postgres:17"),
        ("${V-redis:7}", "redis:7", "17"),
        ("a/b:${W:-${V:-1}}", "docker.io/a/b:1", "docker.io/a/b:17"),
        ("a/b:${V:-}${FROM_FILE}", "docker.io/a/b:x", "docker.io/a/b:17x"),
    ],
)
def test_variable_in_an_image_keeps_its_default(convert, tmp_path, image, default, changed):
    (tmp_path / ".env").write_text("FROM_FILE=x\n")
    result = convert(f"a: {{image: '{image}'}}")
    assert result.load().daemons["a"].image == f"docker://{default}"
    assert result.load(V="17").daemons["a"].image == f"docker://{changed}"
    assert not result.losses


@pytest.mark.parametrize(
    ("keys", "targets"),
    [
        ("image: postgres", ["/var/lib/postgresql"]),
        (
            "image: bitnami/redis, volumes: ['./d:/bitnami/redis/data']",
            ["/bitnami", "/bitnami/redis/data"],
        ),
        ("image: postgis/postgis, environment: [PGDATA=/pg/], volumes: ['./d:/pg']", ["/pg"]),
        (
            "image: mysql, volumes: [{type: bind, source: d, target: /var/lib/mysql/}]",
            ["/var/lib/mysql"],
        ),
        ("image: own, expose: [27017], volumes: ['~/d:/data/db']", ["/data/db"]),
        ("image: redis, volumes: ['device:/data']", ["/data"]),
        ("image: x, volumes: ['v:/a', /b, 'memory:/c']", ["/a", "/b", "/c"]),
        (
            "image: x, tmpfs: '/a:size=1m', volumes: [{type: tmpfs, target: /b, tmpfs: {size: 1}}]",
            ["/a", "/b"],
        ),
    ],
)
def test_data_is_in_the_directory_of_the_run(convert, keys, targets):
    volumes = (
        "volumes: {v: , memory: {driver_opts: {type: tmpfs, device: tmpfs}}, "
        "device: {driver_opts: {o: bind, device: /srv}}}"
    )
    result = convert(f"a: {{{keys}}}", rest=volumes)
    mounts = [each.split(":") for each in result.lines("a", "mounts")]
    assert [each[1] for each in mounts] == targets
    assert len({each[0] for each in mounts}) == len(targets)
    for source, _, *options in mounts:
        assert source.startswith("%(run-dir)/")
        assert options == ["copy"] or f'mkdirs:"{source}" 1777' in result.text
    assert not result.losses


def test_replaced_directory_stays_shared_and_other_writable_binds_are_named(convert, tmp_path):
    result = convert(
        "setup: {image: x, volumes: ['./dbdata/:/in', './blobs:/out', './fixed:/etc/x:ro']}",
        "db: {image: mysql, volumes: ['./dbdata:/var/lib/mysql']}",
    )
    [data] = result.lines("db", "mounts")
    assert result.lines("setup", "mounts") == [
        f"{tmp_path}/fixed:/etc/x:ro",
        data.replace("/var/lib/mysql", "/in"),
        f"{tmp_path}/blobs:/out",
    ]
    assert [len(naming(result.notes, x)) for x in ("dbdata", "blobs", "fixed")] == [1, 1, 0]


@pytest.mark.parametrize(
    ("keys", "probe"),
    [
        ("image: x, ports: ['1:15672', '2:5672']", "tcp:127.0.0.2:5672"),
        ("image: x, expose: [53/udp, 80]", "tcp:127.0.0.2:80"),
        ("image: x, expose: [70-79, 81, 80]", "tcp:127.0.0.2:81"),
        ("image: x, ports: ['${P:-80}:${P:-80}']", "tcp:127.0.0.2:$(P:-80)"),
        ("image: x, expose: [80], command: --listen a:80", "tcp:127.0.0.1:80"),
        ("image: x, expose: [80], network_mode: bridge", "tcp:127.0.0.2:80"),
        ("image: mariadb", "tcp:127.0.0.2:3306"),
        ("image: pgvector/pgvector", "exec:pg_isready -h 127.0.0.2 -p 5432 -U postgres"),
        ("image: x, expose: [80], healthcheck: {test: [CMD, check]}", "exec:check"),
    ],
)
def test_every_server_is_awaited_with_a_limit(convert, keys, probe):
    result = convert(f"a: {{{keys}}}")
    assert result.lines("a", "ready") == [probe]
    assert result.load().daemons["a"].start_timeout
    assert not result.losses


@pytest.mark.parametrize(
    ("image", "sign"),
    [
        ("mongo", "temp-mongod.pid"),
        ("bitnami/postgresql", ":1538 "),
        ("clickhouse/clickhouse-server", ":1FBB "),
        ("postgres", "listen_addresses="),
        ("mariadb", "--skip-networking"),
    ],
)
def test_any_health_check_excludes_a_temporary_server(convert, image, sign):
    result = convert(f"a: {{image: {image}, healthcheck: {{test: [CMD, check]}}}}")
    [probe] = result.lines("a", "ready")
    assert sign in probe.partition(" && check")[0]


def test_no_role_is_guessed_and_one_note_lists_what_is_not_awaited(convert):
    result = convert(
        "db-init: {image: postgres, command: psql}",
        "tests: {image: x, command: pytest, depends_on: [moved]}",
        "moved: {image: postgres, environment: [PGPORT=1]}",
        "z: {image: redis, depends_on: {job: {condition: service_completed_successfully}}}",
        "job: {image: x}",
    )
    daemons = result.load().daemons
    assert [name for name in daemons if result.lines(name, "type")] == ["job"]
    assert not any(result.lines(name, "publish") or result.lines(name, "start") for name in daemons)
    assert result.lines("tests", "wants") == ["moved"]
    [note] = naming(result.notes, "services = ")
    assert "= db-init, tests, moved:" in note


def test_timeouts_follow_the_health_checks_and_share_a_note(convert):
    limits = "interval: 1m30s, timeout: 500ms, retries: 2, start_period: '${S:-9s}'"
    result = convert(
        f"a: {{image: x, healthcheck: {{test: check, {limits}}}}}",
        "b: {image: x, healthcheck: {test: check}}",
        "c: {image: x, ports: ['81:80']}",
    )
    assert [result.lines(name, "start_timeout") for name in "abc"] == [["250s"], ["240s"], ["300s"]]
    [note] = naming(result.notes, "start_timeout")
    assert re.findall(r"\d+s\b", note) == ["250s", "240s", "300s"]


@pytest.mark.parametrize(
    "tie",
    [
        "depends_on: [new]",
        "links: [new]",
        "environment: {URL: 'postgres://old:x@alias/old'}",
        "command: connect new",
        "env_file: client.env",
        "volumes: ['./client.env:/settings:ro']",
    ],
)
def test_same_port_separates_servers_and_a_client_follows_its_own(convert, tmp_path, tie):
    (tmp_path / "client.env").write_text("DB_HOST=new\n")
    result = convert(
        "old: {image: 'postgres:13', ports: ['5413:5432']}",
        "new: {image: 'postgres:17', hostname: alias, environment: [POSTGRES_DB=old]}",
        f"client: {{image: x, {tie}}}",
        "tests: {build: ., depends_on: [old, new]}",
    )
    old, new, client = (result.load().daemons[x].network for x in ("old", "new", "client"))
    assert old != new == client
    assert result.lines("client", "hosts") == ["127.0.0.1 new alias client"]
    assert result.losses == naming(result.losses, "build")


def test_client_of_two_servers_with_one_port_is_a_loss(convert):
    result = convert(
        "one: {image: x, expose: [80]}",
        "two: {image: x, expose: [80]}",
        "client: {image: x, environment: [A=one:80, B=http://two]}",
    )
    [loss] = result.losses
    assert "two" in loss
    assert "[client]" in loss
    assert "two" not in result.lines("client", "hosts")[0]


@pytest.mark.parametrize(
    ("name", "keys", "is_lost"),
    [
        ("redis", "command: --replicaof redis 80", True),
        ("first", "command: '--join=first,second'", True),
        ("first", "environment: [LEADER=first]", True),
        ("first", "environment: [POSTGRES_DB=first]", False),
        ("postgres", "command: postgres -c fsync=off", False),
    ],
)
def test_server_that_names_one_with_its_port_is_a_loss(convert, name, keys, is_lost):
    result = convert(
        f"{name}: {{image: x, expose: [80]}}", f"second: {{image: x, expose: [80], {keys}}}"
    )
    assert result.lines(name, "network") != result.lines("second", "network")
    assert bool(result.losses) == is_lost


@pytest.mark.parametrize(
    ("keys", "is_separate"),
    [("", True), ("command: serve", False), ("environment: [RABBITMQ_NODE_PORT=5673]", False)],
)
def test_server_that_declares_only_another_port_has_its_usual_one(convert, keys, is_separate):
    result = convert(f"a: {{image: rabbitmq, ports: [15672], {keys}}}", "b: {image: rabbitmq}")
    assert (result.lines("a", "network") != result.lines("b", "network")) == is_separate


def test_undeclared_port_of_a_known_server_counts(convert):
    services = ("db: {image: clickhouse, ports: [8123]}", "store: {image: x, ports: [9000]}")
    result = convert(*services)
    assert result.lines("db", "network") != result.lines("store", "network")
    result = convert(*services, "app: {image: x, depends_on: [db, store]}")
    assert naming(naming(result.notes, "share"), "store")


@pytest.mark.parametrize(
    ("platform", "is_lost"), [("linux/amd64", False), ("linux/x86_64", False), ("linux/386", True)]
)
def test_only_another_platform_is_a_loss(convert, monkeypatch, platform, is_lost):
    host = os.uname_result((*os.uname()[:4], "x86_64"))
    monkeypatch.setattr(os, "uname", lambda: host)
    assert bool(convert(f"a: {{image: x, platform: {platform}}}").losses) == is_lost


def test_likely_port_separates_only_unrelated_services():
    likely = Member(likely_ports=frozenset({("tcp", 6379, 6379)}))
    members = {"a": likely, "b": likely, "replica": likely.replace(uses=("a",))}
    networks, unreachable = divide(members)
    assert ([sorted(each) for each in networks], unreachable) == ([["a", "replica"], ["b"]], [])


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("amqp://user:1234@broker:5672/x", {"broker"}),
        ("mongodb://a:1,b:2/name", {"a", "b"}),
        ("psql -h db -U postgres", {"db"}),
        ("host=db user=postgres", {"db"}),
        ("mysql -u root shop", set()),
    ],
)
def test_hosts_in_a_text(text, hosts):
    assert find_hosts([text], {}) == hosts


def test_what_the_tests_cannot_use_is_noted(convert):
    result = convert("hidden: {image: redis}", "optional: {image: x, profiles: [more]}")
    assert naming(naming(result.notes, "publish"), "[hidden]")
    assert naming(naming(result.notes, "manual"), "optional")


@pytest.mark.parametrize("project", ["/srv/shop", "/srv/my blog"])
def test_data_without_a_command_is_apart_from_the_project_and_from_others(convert, project):
    text = convert("a: {image: x, volumes: [/data]}").text
    world = FakeEnvironment({f"{project}/services.ini": text}, {"HOME": "/home/u"})

    def find_source(*options):
        daemons = world.load(*options, f"{project}/services.ini").daemons
        return next(each for each in daemons if each.name == "a").mounts[0].source

    assert find_source() == f"/home/u/.cache/lowsuper-test-volumes{project}/a-data"
    assert find_source("--set-placeholder=default:run-dir=/run/1") == "/run/1/a-data"  # as run does
    assert find_source("--set-placeholder=run-dir=/own") == "/own/a-data"


def test_file_without_a_default_for_its_data_keeps_it_in_tmp(convert):
    result = convert("a: {image: x, volumes: [/data]}")
    earlier = re.sub(r"\nset-placeholder = default:run-dir=.*", "", result.text)
    assert result.load(earlier, HOME="/home/u").daemons["a"].mounts[0].source == "/tmp/a-data"


def test_skipping_unused_images_is_left_to_the_user(convert):
    result = convert("a: {image: x, ports: ['81:80']}", "b: {image: y, profiles: [debug]}")
    assert naming(result.notes, "fetch-unused-images = false")
    assert "\nfetch-unused-images" not in result.text


def test_notes_name_the_address_to_use_and_the_effect_of_a_taken_port(convert):
    result = convert("a: {image: x, ports: ['81:80']}", "b: {image: y, ports: ['81:82']}")
    assert "::1" in result.text
    assert naming(result.losses, "--only")


@pytest.mark.parametrize(
    ("other", "names"),
    [
        ("", ["a", "c"]),
        (", depends_on: [b]", ["a", "b", "c"]),
        (", environment: {URL: 'db://b/x'}", ["a", "b", "c"]),
    ],
)
def test_unused_service_without_its_host_port_cannot_be_selected(tmp_path, other, names):
    server = "{image: x, ports: ['5000:5000']}"
    text = f"services: {{a: {server}, b: {server}, c: {{image: y{other}}}}}"
    daemons = convert_suite(tmp_path / "compose.yaml", text).load().daemons
    assert [name for name in daemons if len(name) == 1] == names
