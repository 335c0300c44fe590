"""A new daemon waits for the removed daemon whose resources it takes over."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon import Up
from lowsuper.core.master import MasterState
from lowsuper.core.master.deploy.plan import make_plan
from lowsuper.core.reload.changes import compare
from lowsuper.core.reload.succession import find_port_waits, find_successors
from lowsuper.core.spec.model import DaemonSpec, MasterSpec, connector_name
from lowsuper.core.spec.values import (
    BindMount,
    Command,
    ConfigOrigin,
    Endpoint,
    ListenSocket,
    ProbeSpec,
)
from tests.support.pure.config_world import load_text

ORIGIN = ConfigOrigin("f.ini", 1, "", "")
PORT = (ListenSocket(Endpoint("127.0.0.1:80", "tcp", "127.0.0.1", 80)),)
SAME_PORT = (ListenSocket(Endpoint(" 127.0.0.1:80", "tcp", "127.0.0.1", 80), "web"),)
READY = ProbeSpec("tcp", "127.0.0.1:80")
EXEC = ProbeSpec("exec", "ping")
HTTP = ProbeSpec("http", "//127.0.0.1:80/ready")
VOLUME = BindMount("/v/db", "/data", is_volume=True)


def daemon(name, command="", **fields):
    text = command or name
    return DaemonSpec(name, Command(text, tuple(text.split())), ORIGIN, **fields)


def plan(before, after, **options):
    """Plan the change from one list of daemons, all of them serving, to another."""
    old, new = (MasterSpec("m", daemons=tuple(each), **options) for each in (before, after))
    started = {each.name: each for each in before}
    states = dict.fromkeys(started, Up(run=1, since=0, spawns=1, pid=7))
    return make_plan(
        compare(old, started, new),
        *(old, started, new, MasterState(), states),
        lambda path: path.replace("/link", "/v"),
    )


def find(before, after):
    return tuple(map(tuple, plan(before, after).waits))


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (daemon("a", "web -p 80"), daemon("b", "web -p 80")),
        (daemon("a", listen=PORT), daemon("b", listen=SAME_PORT)),
        (daemon("a", ready=READY), daemon("b", ready=READY)),
        (daemon("a", pidfile="/p"), daemon("b", pidfile="/p")),
        (daemon("a", legion="l"), daemon("b", legion="l")),
        (daemon("a"), daemon("b", legion="l")),
    ],
)
def test_new_daemon_waits_for_the_previous_owner_of_its_resource(old, new):
    other = daemon("other")
    assert find([old, other], [new, other]) == ((("a",), ("b",)),)


def test_daemon_without_shared_resources_does_not_wait():
    before = [daemon("a", listen=PORT), daemon("b", ready=ProbeSpec("exec", "true"))]
    after = [daemon("a"), daemon("b"), daemon("c", ready=ProbeSpec("exec", "true"))]
    assert find(before, after) == ()


def test_daemon_sharing_a_resource_with_a_retained_daemon_does_not_wait():
    """Several daemons may share a socket or a legion."""
    before = [daemon("a", listen=PORT), daemon("b", legion="l")]
    assert find(before, [*before, daemon("c", listen=PORT), daemon("d", legion="l")]) == ()
    assert find(before, [each.replace(nice=1) for each in before]) == ()


def test_daemons_that_swap_resources_wait_for_each_other():
    a, b = daemon("a", pidfile="/a"), daemon("b", pidfile="/b")
    found = find([a, b], [a.replace(pidfile="/b"), b.replace(pidfile="/a")])
    assert sorted(found) == [(("a",), ("b",)), (("b",), ("a",))]


def container(name, mount=VOLUME, **fields):
    return daemon(name, image="oci:x", mounts=(mount,), **fields)


MOVED = container("a", BindMount("/new", "/data"))


@pytest.mark.parametrize("source", ["/v/db", "/v//db/", "/link/db", "/v", "/v/db/part"])
@pytest.mark.parametrize("remains", [[], [MOVED], [MOVED.replace(requires=("b",))]])
def test_container_waits_for_the_previous_writer_of_its_mount(source, remains):
    mount = BindMount(source, "/other")
    assert find([container("a")], [*remains, container("b", mount)]) == ((("a",), ("b",)),)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([container("a")], [container("a", nice=1), container("b")]),
        ([container("a")], [daemon("a"), container("b", VOLUME.replace(read_only=True))]),
        ([container("a", overlap=True)], [daemon("a", overlap=True), container("b")]),
        ([container("a")], [daemon("a"), container("b", BindMount("/v/db2", "/data"))]),
        ([container("a")], [container("a", BindMount("/v", "/data"))]),
        ([container("a")], [container("a", BindMount("/link/db", "/data")), container("b")]),
        ([container("a", listen=PORT)], [container("b", listen=PORT, overlap=True)]),
    ],
)
def test_shared_mount_does_not_delay_a_daemon_or_prevent_an_overlap(before, after):
    assert find(before, after) == ()


def replicas(name, count, command="serve", source=None, **fields):
    """Return a replica set; {} in the command or in the mount's source is the replica's number."""
    return [
        daemon(f"{name}-{n}", command.format(n), replica=n, **fields).replace(
            image=source and "oci:x",
            mounts=(BindMount(source.format(n), "/data"),) if source else (),
        )
        for n in range(1, count + 1)
    ]


def find_kept(before, after):
    """Return the removed daemons that serve until their successors are proven."""
    stopped = {name for names, _ in find(before, after) for name in names}
    return {each.name for each in plan(before, after).removals if each.successors} - stopped


def waits(before, after, old, new):
    return any(old in names and new in heirs for names, heirs in find(before, after))


@pytest.mark.parametrize("listen", [(), PORT])
@pytest.mark.parametrize("command", ["a", "other"])
def test_unshared_volume_never_has_two_writers(listen, command):
    def sets(name, count, text):
        return replicas(name, count, text, "/v/{}", listen=listen)

    single = container("a", BindMount("/v/1", "/data"), listen=listen)
    for before in ([single], sets("b", 1, "a"), sets("b", 2, "a")):
        for count in (1, 2):
            assert waits(before, sets("a", count, command), before[0].name, "a-1")


def test_overlap_of_the_successor_alone_does_not_share_a_volume():
    old = container("a")
    assert waits([old], [old.replace(name="b", overlap=True)], "a", "b")


@pytest.mark.parametrize(
    ("before", "after", "old", "new"),
    [
        ([daemon("w", "serve")], replicas("w", 1), "w", "w-1"),
        ([daemon("w", "serve", listen=PORT)], replicas("w", 1, listen=PORT), "w", "w-1"),
        ([daemon("w", "serve 1")], replicas("w", 2, "serve {}"), "w", "w-1"),
        (replicas("w", 2, "serve {}"), replicas("x", 2, "serve {}"), "w-2", "x-2"),
        (replicas("w", 2), replicas("x", 2), "w-2", "x-2"),  # it may use $REPLICA
        (replicas("w", 2, "serve {}"), replicas("w", 1, "serve 2"), "w-2", "w-1"),
        ([daemon("a", ready=READY)], [daemon("b", ready=HTTP)], "a", "b"),
    ],
)
def test_daemon_that_may_bind_its_own_port_exits_first(before, after, old, new):
    assert waits(before, after, old, new)


def test_single_daemon_is_not_kept_beside_replicas_with_another_command():
    assert find_kept([daemon("w")], replicas("w", 2)) == set()


@pytest.mark.parametrize(
    ("before", "after", "kept"),
    [
        (replicas("w", 2, source="/v"), replicas("w", 1, "new", "/v"), {"w-2"}),
        (replicas("w", 2, "old {}", "/v/{}"), replicas("w", 1, "new {}", "/v/{}"), {"w-2"}),
        ([container("w", overlap=True)], replicas("w", 2, "w", VOLUME.source), {"w"}),
        ([daemon("w", listen=PORT)], replicas("w", 2, listen=PORT), {"w"}),
        (
            replicas("w", 2, source="/v", listen=PORT),
            replicas("x", 2, source="/v", listen=PORT),
            {"w-1", "w-2"},
        ),
    ],
)
def test_daemon_that_can_run_beside_its_successor_is_kept(before, after, kept):
    assert find_kept(before, after) == kept


@pytest.mark.parametrize(
    ("old", "new", "is_ordered"),
    [
        (daemon("a"), container("b"), True),
        (container("a"), daemon("b"), True),
        (container("a"), container("b", BindMount("/link", "/data")), True),
        (daemon("a"), container("b", VOLUME.replace(read_only=True)), False),
        (daemon("a", ready=EXEC), daemon("b", ready=EXEC), True),
        (daemon("a", ready=READY), daemon("b", ready=READY), True),
        (daemon("a", ready=READY, overlap=True), daemon("b", ready=READY), False),
        (daemon("a", "a --port 80"), daemon("b", "b --port 80"), False),
    ],
)
def test_removed_dependency_stops_first_only_on_declared_evidence(old, new, is_ordered):
    before, after = ([x, *replicas("w", 2, requires=(x.name,))] for x in (old, new))
    assert waits(before, after, "a", "b") == is_ordered


@pytest.mark.parametrize(
    ("old", "new_listen", "has_successors"),
    [
        (daemon("w", overlap=True), (), True),
        (daemon("w~1"), (), True),  # an old instance already runs beside another process
        (daemon("w", listen=PORT), PORT, True),
        (daemon("w", listen=PORT), (), False),  # the replicas may bind the address themselves
        (daemon("w"), PORT, False),
    ],
)
def test_single_daemon_has_successors_only_if_it_can_share_its_address(
    old, new_listen, has_successors
):
    after = MasterSpec("m", daemons=tuple(replicas("w", 2, listen=new_listen)))
    found = find_successors({old.name: old}, after, [old.name])
    assert found == ({old.name: ("w-1", "w-2")} if has_successors else {})


@pytest.mark.parametrize(
    ("keys", "waiting"),
    [("", {"new"}), ("type = oneshot", set()), ("network = other", set())],
)
def test_only_a_service_on_the_host_may_take_a_published_port_without_declaring_it(keys, waiting):
    texts = (
        "[daemon:old]\ncommand = old\nnetwork = shop\npublish = 8080:80\n",
        f"[daemon:new]\ncommand = new\n{keys}\n",
    )
    started, configured = ({x.name: x for x in load_text(text).daemons} for text in texts)
    found = find_port_waits(started, configured)
    assert {
        name for x in found if connector_name("shop") in x.exits for name in x.starts
    } == waiting
