"""A smart daemon that keeps running while its section is changed or removed."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon import Up
from lowsuper.core.events import PidfileChanged, ProcessFound, SmartFateChanged
from tests.sim.scenario import Master, Operator


@pytest.fixture
def operator(monkeypatch):
    """An operator whose masters notice a changed command when they adopt `db`, as real ones do."""
    operator = Operator()
    operator.play("boot db: pidfile=/db.pid --stop=5; web")
    launched = operator.master.supervisor.specs["db"].command
    find_running = Master.find_running

    def find_and_compare(master, spec, run):
        result = find_running(master, spec, run)
        is_adopted = isinstance(result, ProcessFound) and not isinstance(master.state("db"), Up)
        if is_adopted and spec.command != launched:
            return result.replace(changed=("command",))
        return result

    monkeypatch.setattr(Master, "find_running", find_and_compare)
    return operator


def test_change_made_without_a_master_is_still_applied_after_a_check_of_the_pidfile(operator):
    operator.play("boot db: v2")
    operator.master.post("db", PidfileChanged())
    assert operator.play("diff") == "db stop-first"
    assert "start db:v2" in operator.play("apply")


def test_diff_shows_an_outdated_process_that_a_standby_node_is_still_stopping(operator):
    assert "adopt db, stop db" in operator.play("boot db: v2 legion=l (1s)")
    assert operator.play("diff") == "db stop-first"


def test_removed_smart_daemon_is_left_running_in_a_container_too(operator):
    operator.master.ask(SmartFateChanged("stop"))
    assert operator.play("apply -db") == "leave db"
