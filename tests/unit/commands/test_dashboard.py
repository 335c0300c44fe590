"""Key handling and rendering in `status --watch`."""

from __future__ import annotations

import pytest

from lowsuper.commands.dashboard import HELP, PAGE_HELP, DaemonRequest, DashboardState, split_keys

ROWS = ["/run/a.sock/web", "/run/a.sock/db", "/run/b.sock/web"]


@pytest.fixture
def board():
    made = DashboardState()
    made.set_rows(list(ROWS))
    return made


def press(board, text, height=10):
    return [order for key in split_keys(text) if (order := board.press(key, height)) is not None]


def test_keys_are_parsed_regardless_of_read_boundaries():
    assert list(split_keys("\x1b[Aj\x1b[6~r\x1b")) == ["up", "down", "page down", "r", "esc"]
    assert list(split_keys("\x1b[Zé")) == ["esc", "[", "Z", "é"]


def test_stopping_a_daemon_requires_confirmation(board):
    assert press(board, "\x1b[Bs") == []
    assert board.footer("")[0] == "stop db?"
    assert press(board, "n") == []
    assert press(board, "ry") == [DaemonRequest("restart", ROWS[1])]
    assert press(board, "a") == [DaemonRequest("start", ROWS[1])]


def test_confirmation_applies_to_the_daemon_selected_at_the_prompt(board):
    press(board, "jjr")
    board.set_rows(["/run/a.sock/new", *ROWS[:2]])
    assert press(board, "y") == [DaemonRequest("restart", ROWS[2])]


def test_selection_persists_when_other_daemons_change(board):
    press(board, "j")
    board.set_rows(["/run/a.sock/new", *ROWS])
    assert board.rows[board.selected] == ROWS[1]
    board.set_rows([])
    assert press(board, "jkrwlay ") == []
    assert board.footer("none") == ["none", HELP]


def test_selected_daemon_stays_visible(board):
    lines = [("HEAD", -1), ("\x1b[32mweb\x1b[m", 0), ("db", 1), ("web", 2)]
    assert board.show_table(lines, 2) == ["HEAD", "\x1b[7m\x1b[32mweb\x1b[m\x1b[7m\x1b[m"]
    press(board, "jj")
    assert board.show_table(lines, 2) == ["db", "\x1b[7mweb\x1b[m"]
    press(board, "k")
    assert board.show_table(lines, 2) == ["\x1b[7mdb\x1b[m", "web"]
    assert board.show_table(lines, 4, highlight=False) == [line for line, _ in lines]


def test_page_wraps_scrolls_and_closes(board):
    press(board, "w")
    assert board.show_page(["abcde", "", "f"], 3, 3) == ["abc", "de", ""]
    press(board, "jjj")
    assert board.show_page(["abcde", "", "f"], 3, 3) == ["de", "", "f"]
    assert board.footer("all")[1] == PAGE_HELP
    press(board, "\x1bl")
    assert board.show_page(["1", "2", "3"], 2, 9) == ["2", "3"]
    press(board, "\x1b")
    assert board.page == ""
    press(board, "q")
    assert board.should_quit


def test_up_shows_earlier_lines_of_the_log():
    board = DashboardState()
    board.set_rows(["m/a"])
    for key in split_keys("l\x1b[A"):
        board.press(key, 2)
    assert board.show_page(["1", "2", "3"], 2, 9) == ["1", "2"]
