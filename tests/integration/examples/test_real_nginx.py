"""Test nginx as a smart daemon, including a binary upgrade that replaces the pidfile."""

import signal

import pytest

from tests.support.masters import (
    is_alive,
    needs_root,
    send,
    wait_gone,
)
from tests.support.programs.nginx import Site, wait_workers
from tests.support.programs.real_programs import (
    check_smart_lifecycle,
    count_starts,
    read_pid,
    reload_master_only,
    replace_killed,
    start_adopting,
    start_smart,
)


@pytest.fixture
def site(open_masters):
    open_masters.allow_survivors()
    return Site(open_masters.directory)


@pytest.mark.slow
@needs_root
def test_nginx_full_lifecycle(open_masters, site):
    """Workers outlive a killed nginx master and hold the port, so they must be stopped too."""
    check_smart_lifecycle(
        open_masters, site.text, name="nginx", pidfile=site.pidfile, work=site.work
    )


@pytest.mark.slow
@needs_root
def test_upgrade_of_nginx_is_followed(open_masters, site):
    master, old = start_smart(open_masters, site.text, "nginx")
    site.work()
    site.start_successor(old)
    new = master.wait_moved("nginx")
    assert new == read_pid(site.pidfile) != old
    assert is_alive(old)
    site.work()
    send(old, signal.SIGWINCH)  # stops its workers
    site.work()
    send(old, signal.SIGQUIT)
    wait_gone(old)
    site.work()
    reload_master_only(master, "nginx", new)

    # No second instance was started, and the next master finds the upgraded one.
    assert count_starts(master, "nginx") == 1
    master.kill()
    site.work()
    master = start_adopting(open_masters, site.text, "nginx", new)
    newest = replace_killed(master, "nginx", new)
    assert newest == read_pid(site.pidfile)
    site.work()


@needs_root
def test_nginx_upgrade_without_a_master_is_detected(open_masters, site):
    master, old = start_smart(open_masters, site.text, "nginx")
    site.work()
    master.kill()
    new = site.upgrade(old)
    master = start_adopting(open_masters, site.text, "nginx", new)
    site.work()

    # Upgrade an adopted nginx too.
    newest = site.upgrade(new)
    assert master.wait_moved("nginx") == newest
    site.work()
    master.expect_no_event("DaemonStarted", name="nginx")


@needs_root
def test_rollback_of_an_nginx_upgrade_is_followed(open_masters, site):
    """The new nginx master is stopped, and the old one restores its pidfile."""
    master, old = start_smart(open_masters, site.text, "nginx")
    site.start_successor(old)
    new = master.wait_moved("nginx")
    wait_workers(new)
    send(new, signal.SIGQUIT)
    wait_gone(new)
    assert master.wait_moved("nginx") == old == read_pid(site.pidfile)
    site.work()
    assert count_starts(master, "nginx") == 1
