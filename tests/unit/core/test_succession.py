"""A new daemon waits for the removed daemon whose resources it takes over."""

from __future__ import annotations

import pytest

from lowsuper.core.reload.succession import find_successions
from lowsuper.core.spec.model import DaemonSpec, MasterSpec
from lowsuper.core.spec.values import (
    BindMount,
    Command,
    ConfigOrigin,
    Endpoint,
    ListenSocket,
    ProbeSpec,
)

ORIGIN = ConfigOrigin("f.ini", 1, "", "")
PORT = (ListenSocket(Endpoint("127.0.0.1:80", "tcp", "127.0.0.1", 80)),)
SAME_PORT = (ListenSocket(Endpoint(" 127.0.0.1:80", "tcp", "127.0.0.1", 80), "web"),)
READY = ProbeSpec("tcp", "127.0.0.1:80")
VOLUME = BindMount("/v/db", "/data", is_volume=True)


def daemon(name, command="", **fields):
    text = command or name
    return DaemonSpec(name, Command(text, tuple(text.split())), ORIGIN, **fields)


def find(before, after):
    started = {each.name: each for each in before}
    return find_successions(started, MasterSpec("m", daemons=tuple(after)))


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
    assert find(before, [daemon("c", ready=ProbeSpec("exec", "true"))]) == ()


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


@pytest.mark.parametrize("mount", [VOLUME, BindMount("/v//db/", "/other")])
@pytest.mark.parametrize("remains", [[], [container("a", BindMount("/v/new", "/data"))]])
def test_container_waits_for_the_previous_writer_of_its_mount(mount, remains):
    assert find([container("a")], [*remains, container("b", mount)]) == ((("a",), ("b",)),)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([container("a")], [container("a", nice=1), container("b")]),
        ([container("a")], [container("b", VOLUME.replace(read_only=True))]),
        ([container("a", overlap=True)], [daemon("a", overlap=True), container("b")]),
        ([container("a~1")], [container("b")]),
        ([container("a")], [daemon("a", requires=("b",)), container("b")]),
        ([container("a", listen=PORT)], [container("b", listen=PORT, overlap=True)]),
    ],
)
def test_shared_mount_does_not_delay_a_daemon_or_prevent_an_overlap(before, after):
    assert find(before, after) == ()
