"""A smart daemon that keeps running while its section is changed or removed."""

from __future__ import annotations

import pytest

from lowsuper.core.daemon import Up
from lowsuper.core.events import PidfileChanged, ProcessFound, SmartFateChanged
from lowsuper.core.spec.model import STOPS_REMOVED, apply_defaults
from tests.sim import scenario
from tests.sim.scenario import Master, Operator
from tests.support.pure.config_world import load_text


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


def test_removed_smart_daemon_of_edition_1_is_left_running_in_a_container_too(monkeypatch):
    monkeypatch.setattr(scenario, "load", load_in_edition_1)
    operator = Operator()
    operator.play("boot db: pidfile=/db.pid; web")
    operator.master.ask(SmartFateChanged("stop"))
    assert operator.play("diff -db") == "db left"
    assert operator.play("apply") == "leave db"


def load_in_edition_1(text):
    return apply_defaults(load_text(text.replace("edition = 2", "edition = 1")))


def test_last_daemon_of_a_file_is_stopped_after_an_upgrade(monkeypatch):
    operator = Operator()
    with monkeypatch.context() as release:
        release.setattr(scenario, "load", load_like_the_last_release)
        operator.play("boot db: pidfile=/db.pid")
    assert operator.play("apply -db") == "stop db"


def load_like_the_last_release(text):
    spec = apply_defaults(load_text(text))
    return spec.replace(origins=tuple(x for x in spec.origins if x.key != STOPS_REMOVED))
