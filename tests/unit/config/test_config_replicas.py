"""The `replicas` key."""

from __future__ import annotations

import pytest

from tests.support.pure.config_world import load_lines, load_text, problems_of

WEB = "[daemon:web]\ncommand = serve %(replica)\nreplicas = 2\n"


def test_the_number_is_special_only_in_replicas():
    first, second, other = load_text(
        f"[uwsgi]\nreplica = x\n{WEB}listen = 127.0.0.1:%(8000 + replica)\n"
        "[daemon:other]\ncommand = serve %(replica)\nrequires = web\n"
    ).daemons
    assert [each.command.argv[1] for each in (first, second, other)] == ["1", "2", "x"]
    assert second.listen[0].endpoint.port == 8002
    assert [(each.name, each.value) for each in second.env] == [("REPLICA", "2")]
    assert (other.requires, other.env) == (("web",), ())


def test_inline_daemon_with_a_computed_count():
    spec = load_lines("n = 1", "attach-daemon2 = name=w,replicas=%(n + 1),cmd=run %(replica)")
    assert {each.name: each.command.text for each in spec.daemons} == {
        "w-1": "run 1",
        "w-2": "run 2",
    }


@pytest.mark.parametrize(
    "text",
    [
        "replicas = 0",
        "replicas = many",
        "replicas = 1001",
        "colour = %(replica)",
        "requires = nothing",
        "after = web",
        "after = db\n[daemon:db]\ncommand = x\nreplicas = 3\nrequires = web",
        "pidfile = /run/same.pid",
        "env = REPLICA=1",
        "start = on-demand\nlisten = :80",
        "[daemon:web-2]\ncommand = x",
        "[daemon:db]\ncommand = x\ngroups = web",
        "[uwsgi]\nattach-daemon2 = name=web,cmd=x",
        "[uwsgi]\nattach-daemon2 = replicas=2,cmd=x",
    ],
)
def test_a_mistake_is_reported_once(text):
    (error,) = (each for each in problems_of(f"{WEB}{text}\n") if each.is_error)
    assert error.origin.line


@pytest.mark.parametrize(("port", "count"), [("8000", 1), ("%(8000 + replica)", 0)])
def test_health_check_on_a_shared_socket_is_reported(port, count):
    text = f"{WEB}listen = 127.0.0.1:{port}\nhealth = http://127.0.0.1:{port}/\n"
    assert [each.origin.key for each in load_text(text).notices] == ["health"] * count
