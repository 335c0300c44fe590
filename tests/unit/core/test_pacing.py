"""Time slices give way to backpressure only while events outpace the master."""

import pytest

from lowsuper.core.master.pacing import RECOVERY, SLICE, EventPacer


def play(pacer, turns, settled=lambda _: False):
    """Run turns that use their whole slice and receive 10 events each; return the time."""
    for turn in range(1, turns + 1):
        pacer.deadline((turn - 1) * SLICE)
        pacer.end_iteration(turn * SLICE, is_drained=settled(turn), posted=10 * turn, daemons=100)
    return turns * SLICE


def test_one_restart_of_every_daemon_is_handled_in_slices():
    pacer = EventPacer()
    now = play(pacer, 40)
    assert pacer.deadline(now) == pacer.deadline(now + 1) == now + SLICE


def test_master_that_keeps_up_is_not_overloaded():
    pacer = EventPacer()
    assert pacer.deadline(play(pacer, 1000, lambda _: True)) is not None


@pytest.mark.parametrize("settled", [lambda _: False, lambda turn: turn % 2 == 0])
def test_lasting_backlog_is_drained_until_the_load_subsides(settled):
    pacer = EventPacer()
    now = play(pacer, 50, settled)
    assert pacer.deadline(now) is None
    pacer.end_iteration(now, is_drained=True, posted=500, daemons=100)
    assert pacer.deadline(now + RECOVERY) is not None


def test_overload_lasts_while_iterations_exceed_their_slice():
    for duration, is_overloaded in ((SLICE, True), (SLICE - 1, False)):
        pacer = EventPacer()
        now = play(pacer, 50) + RECOVERY // 2
        pacer.end_iteration(now, is_drained=True, posted=500, daemons=100)
        pacer.deadline(now)
        pacer.end_iteration(now + duration, is_drained=True, posted=500, daemons=100)
        assert (pacer.deadline(now + RECOVERY - 1) is None) == is_overloaded
