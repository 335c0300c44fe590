"""The access rules of the control socket, as `check`, reloads, jails and clients handle them."""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager

import pytest

import lowsuper
from lowsuper.check.command import read_and_check
from lowsuper.control.server import MAX_CONNECTIONS_PER_USER
from tests.support.control import Client, socket_of, wait_listening
from tests.support.hosts.jails import make_root
from tests.support.masters import NOBODY, needs_root
from tests.support.polling import wait_until

pytestmark = needs_root

WEB = "attach-daemon2 = name=web,cmd=sleep 1000\n"


@contextmanager
def as_nobody():
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.mark.parametrize(
    ("line", "is_valid"),
    [
        ("control-allow = no-such-user read", False),
        ("control-allow = @no-such-group read", False),
        ("control-owner = root:no-such-group", False),
        ("control-owner = nobody:root", True),
        ("control-allow = 4321\tread", True),
    ],
)
def test_check_resolves_the_users_and_groups(masters, line, is_valid):
    _, problems = read_and_check([str(masters.write(f"{WEB}{line}"))], runs_commands=False)
    assert is_valid == (not problems)


def test_permitted_user_selects_the_master_by_its_file(open_masters, monkeypatch):
    open_masters.start(f"{WEB}control-allow = nobody read\n")
    wait_listening(socket_of(open_masters))
    monkeypatch.setenv("LOWSUPER_RUNTIME_DIR", os.path.dirname(socket_of(open_masters)))
    connect = lowsuper.connect  # loaded while the package is readable
    with as_nobody(), connect(f"{open_masters.directory}/test.ini") as master:
        assert master.hello()["name"] == "test"


def test_jailed_master_limits_the_connections_of_a_user(open_masters):
    root = make_root(open_masters.directory / "root")
    open_masters.start(f"namespace = {root}\n{WEB}control-allow = nobody read\n")
    wait_listening(socket_of(open_masters))
    with ExitStack() as stack:
        for number in range(MAX_CONNECTIONS_PER_USER + 1):
            with as_nobody():
                client = stack.enter_context(Client(socket_of(open_masters)))
            is_admitted = number < MAX_CONNECTIONS_PER_USER
            assert client.ask("status").get("error") == (None if is_admitted else "too-many")
        stack.enter_context(Client(socket_of(open_masters))).done("status")


def test_reload_of_a_jail_refuses_an_unknown_user_in_a_rule(masters):
    text = f"namespace = {make_root(masters.directory / 'root')}\n{WEB}"
    masters.start(text)
    wait_listening(socket_of(masters))
    masters.write(f"{text}control-allow = no-such-user read\n")
    with Client(socket_of(masters)) as client:
        client.refused("reload")


def wait_for_access(path, mode, uid):
    wait_until(
        lambda: (os.stat(path).st_mode & 0o777, os.stat(path).st_uid) == (mode, uid),
        f"the socket does not have mode {mode:o} and owner {uid}",
    )


def test_reload_adapts_the_socket_file_to_the_rules(open_masters):
    open_masters.start(WEB)
    path = socket_of(open_masters)
    wait_listening(path)
    with Client(path) as root:
        for rule, mode, uid in [
            ("control-allow = nobody read", 0o666, 0),
            ("control-owner = nobody", 0o660, NOBODY),
            ("", 0o660, 0),
        ]:
            open_masters.write(f"{WEB}{rule}")
            root.done("reload", wait=True)
            wait_for_access(path, mode, uid)  # the response precedes the change


def test_diff_shows_the_owner_of_the_socket(masters):
    masters.start(f"{WEB}control-owner = nobody:root")
    wait_listening(socket_of(masters))
    masters.write(f"{WEB}control-owner = nobody")
    with Client(socket_of(masters)) as client:
        (value,) = client.done("diff")["changes"]["values"]
    assert (value["old"], value["new"]) == ("nobody:root", "nobody")
