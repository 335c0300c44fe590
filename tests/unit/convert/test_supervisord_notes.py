"""The conversion of a supervisord file points out what the scripts around it must change."""

from __future__ import annotations

import re

import pytest

from lowsuper.convert.command import convert_with_losses
from tests.support.pure.config_world import load_text

WEB = "[program:web]\ncommand = sleep 9\n"
LISTENER = "[eventlistener:end]\ncommand = end\nevents = TICK_60,PROCESS_STATE_FATAL\n"


@pytest.fixture
def convert(tmp_path):
    def run(text):
        (tmp_path / "s.conf").write_text(text)
        notes = []
        result, losses = convert_with_losses(str(tmp_path / "s.conf"), on_note=notes.append)
        return result, losses, [each.partition(" note: ")[2] for each in notes]

    return run


def test_plain_program_gets_no_note(convert):
    assert convert(WEB)[1:] == ([], [])


def test_include_is_a_note(convert, tmp_path):
    (tmp_path / "web.ini").write_text(WEB)
    _, losses, [note] = convert("[include]\nfiles = *.ini\n")
    assert not losses
    assert note.startswith("[include]")


@pytest.mark.parametrize(
    ("text", "group"),
    [
        (f"{WEB}numprocs = 3\nprocess_name = n%(process_num)d\n", "web"),
        (f"{WEB}[group:site]\nprograms = web\n", "site"),
    ],
)
def test_group_gets_one_note_with_its_new_spelling(convert, text, group):
    _, losses, [note] = convert(text)
    assert not losses
    assert f"{group} for {group}:*" in note


def test_group_that_a_program_hides_is_not_recommended(convert):
    _, [loss], _ = convert(f"{WEB}[program:db]\ncommand = db\n[group:web]\nprograms = web,db\n")
    assert "each member" in loss


@pytest.mark.parametrize("startsecs", [0, 1, 3, 30])
@pytest.mark.parametrize("retries", [0, 3, 20, 9999])
def test_advised_limit_holds_the_slowest_failed_starts(convert, startsecs, retries):
    text, _, notes = convert(f"{WEB}startsecs = {startsecs}\nstartretries = {retries}\n{LISTENER}")
    [note] = [each for each in notes if "keep_children" not in each]
    advised = re.findall(r"\w+ = [\w/]+", note)
    text = re.sub(r"(?m)^max_restarts.*", "", text) + "\n".join(advised)
    [web] = load_text(text).daemons
    count, interval = web.max_restarts
    assert web.on_give_up == "exit"
    assert interval > count * (startsecs * 10**9 + web.max_throttle)


def test_other_listener_gets_no_advice_on_giving_up(convert):
    text, _, notes = convert(f"{WEB}[eventlistener:a]\ncommand = a\nevents = TICK_60\n")
    assert not notes
    assert "on_give_up" not in text


@pytest.mark.parametrize(
    ("events", "key"),
    [
        ("PROCESS_LOG", "log = stdout"),
        ("PROCESS_LOG_STDOUT,PROCESS_LOG_STDERR", "log = stdout"),
        ("PROCESS_LOG,PROCESS_STATE_FATAL", "control = true"),
    ],
)
def test_listener_for_output_gets_advice_on_the_log_key(convert, events, key):
    text, [loss], _ = convert(f"{WEB}[eventlistener:a]\ncommand = a\nevents = {events}\n")
    assert key in loss
    assert "\nlog = stdout" not in text  # the listener may have kept the output private


def test_listener_that_stops_the_master_is_warned_about_a_ring(convert):
    assert any("log = stdout" in each for each in convert(WEB + LISTENER)[1])


def test_only_celery_loses_the_pidfile_of_an_earlier_container(convert):
    beat = WEB.partition("command")[0] + "command=celery -A shop beat --pidfile=beat.pid\n"
    assert "rm -f beat.pid" in convert(beat)[0]
    assert "rm -f" not in convert(beat.replace("celery", "database"))[0]
