"""Automatic port allocation and built-in placeholders."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import MAIN, FakeEnvironment, load_text, problems_of

WEB = "[daemon:web]\ncommand = web --at %(port:web)\n"


def listens_of(spec, name="web"):
    (daemon,) = [each for each in spec.daemons if each.name == name]
    return [each.endpoint.text for each in daemon.listen]


def test_port_0_is_allocated_and_can_be_referenced():
    text = "[daemon:app]\ncommand = app %(port:web) %(port:web + 1) %(port:admin)\n"
    text += (
        WEB + "listen = 127.0.0.1:0\nlisten = 127.0.0.1:0 admin\nready = tcp:[::1]:%(port:web)\n"
    )
    spec = load_text(text)
    assert listens_of(spec) == ["127.0.0.1:40000", "127.0.0.1:40001"]
    assert [each.command.text for each in spec.daemons] == [
        "app 40000 40001 40001",
        "web --at 40000",
    ]
    assert spec.daemons[1].ready.target == "[::1]:40000"


@pytest.mark.parametrize("name", ["%(daemon)", "web-%(replica)"])
def test_name_of_a_free_port_can_differ_between_replicas(name):
    spec = load_text(
        "[lowsuper]\nedition = 2\n[daemon:web]\nreplicas = 2\n"
        f"command = web %(free-port:{name})\n"
        "[daemon:proxy]\ncommand = proxy %(free-port:web-1) %(free-port:web-2)\n"
    )
    first, second, proxy = (each.command.argv[1:] for each in spec.daemons)
    assert first != second
    assert proxy == first + second


def test_allocated_port_is_stable_across_reloads():
    world = FakeEnvironment({MAIN: WEB + "listen = 127.0.0.1:0\n"})
    before = listens_of(world.load("main.ini"))
    world.files[MAIN] = "[daemon:new]\ncommand = new\nlisten = :0\n" + world.files[MAIN]
    spec = world.load("main.ini")
    assert listens_of(spec) == before
    assert listens_of(spec, "new") == [":40001"]


@pytest.mark.parametrize("address", ["127.0.0.1:80", "[::1]:80", ":80 name", "%(run-address):80"])
def test_explicit_port_can_be_referenced(address):
    assert load_text(WEB + f"listen = {address}\n").daemons[0].command.text == "web --at 80"


def test_address_without_a_port_has_none():
    (notice,) = problems_of(WEB + "listen = /run/web:0\nlisten = @web:0\n")
    assert notice.reason == "undefined placeholder %(port:web) is left unexpanded"


def test_nonlocal_address_gives_one_error():
    (problem,) = problems_of(WEB + "listen = 192.0.2.1:0\nready = tcp:localhost:%(port:web)\n")
    assert (problem.origin.line, problem.reason) == (3, "Cannot assign requested address")


def test_port_0_elsewhere_is_refused_with_advice():
    (problem,) = problems_of("[uwsgi]\nattach-daemon2 = cmd=web,listen=127.0.0.1:0\n")
    assert (
        "port 0 (automatic allocation) is supported only in a [daemon:NAME] section"
        in problem.reason
    )


def test_run_placeholders_have_defaults():
    text = "[daemon:web]\ncommand = web %(run-address) %(run-dir)\n"
    assert load_text(text).daemons[0].command.text == "web 127.0.0.1 /tmp"
    world = FakeEnvironment({MAIN: text})
    options = ("--set-placeholder=default:run-address=127.1.2.3", "main.ini")
    assert world.load(*options).daemons[0].command.text == "web 127.1.2.3 /tmp"
    world.files[MAIN] = "[uwsgi]\nrun-address = mine\n" + text
    assert world.load(*options).daemons[0].command.text == "web mine /tmp"


@pytest.mark.parametrize(
    ("lines", "is_shared"),
    [
        ("env = A=%(run-dir)", True),
        ("env = A=%(run-address)", False),
        ("env = A=%(run-dir)\nset-ph = run-dir=/tmp", False),
        ("env = A=%(run-dir)\nset-ph = default:run-dir=/run/a", False),
    ],
)
def test_run_directory_is_shared_unless_someone_has_set_it(lines, is_shared):
    spec = load_text(f"[lowsuper]\nedition = 2\n{lines}")
    assert spec.shares_run_dir == is_shared
    assert spec.notices == ()
