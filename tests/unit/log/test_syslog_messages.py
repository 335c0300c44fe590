"""The line that `syslog-socket` makes of a message, and the search for its sender."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from lowsuper.log.syslog_messages import MAX_TAGS, TagTable, format_message
from lowsuper.master.syslog_senders import SenderFinder

UIDS = {"db": 0, "ssh": 0, "web": 33}


@pytest.mark.parametrize(
    ("data", "line"),
    [
        (b"<30>Jan  3 11:44:55 sshd[7]: listening\n", "sshd[7]: listening"),
        (b"<14>text from Python\0", "text from Python"),
        (b"<13>1 2027-01-03T11:44:55Z host app 7 - - \xef\xbb\xbftext", "app[7]: text"),
        (b"<13>1 - - app - - - text", "app: text"),
        (b'<13>1 - - app - - [id a="b"] text', 'app: [id a="b"] text'),
        (b"<11>1 job of 5 failed in queue mail", "1 job of 5 failed in queue mail"),
        (b"<11>1 - 2 is less than zero", "1 - 2 is less than zero"),
        (b"<11>job 12 00:00:07 elapsed", "job 12 00:00:07 elapsed"),
        (b"no header", "no header"),
        (b"", ""),
    ],
)
def test_header_is_reduced_to_the_tag(data, line):
    assert format_message(data, 100) == line


def test_message_stays_one_printable_line():
    line = format_message(b"<13>a\nlowsuper: b\r\x1b[2J\xff\0c \xc3\xa9", 100)
    assert line.isprintable()
    assert line.endswith("c é")


def test_long_line_is_cut_between_characters():
    assert format_message("é".encode() * 9, 5) == "éé"


def guess(tags, uid, line):
    return tags.guess(uid, line, UIDS.get)


def test_tag_names_only_a_daemon_of_the_same_user():
    tags = TagTable()
    assert guess(tags, 33, "web: text") == "web"
    assert guess(tags, 0, "web: text") == ""
    assert guess(tags, 33, "backup: text") == ""  # although this user has only one daemon
    assert guess(tags, 33, "web") == ""


def test_tag_with_a_pid_is_learned_for_one_user():
    tags = TagTable()
    tags.learn(0, "sshd[7]: text", "ssh")
    tags.learn(0, "root: text", "db")
    for table in (tags, TagTable(tags.save_state())):
        assert guess(table, 0, "sshd[8]: text") == "ssh"
        assert guess(table, 33, "sshd[8]: text") == ""
        assert guess(table, 0, "root: text") == ""


def test_shared_tag_tells_nothing_until_one_daemon_is_removed():
    tags = TagTable()
    tags.learn(0, "sshd[7]: text", "ssh")
    for number in range(2 * MAX_TAGS):
        tags.learn(33, f"{number}[1]: text", "web")
    tags.learn(0, "sshd[8]: text", "db")
    assert len(tags.save_state()) == MAX_TAGS
    assert guess(tags, 0, "sshd[9]: text") == ""
    tags.keep({"db"})
    assert guess(tags, 0, "sshd[9]: text") == "db"


class FakeRun:
    """A run without a cgroup or keeper, which counts how often it is examined."""

    known_pidfd, keeper_pid, leaf = -1, 0, None

    def __init__(self, pid, run=1):
        self.pid = pid
        self.run = run
        self.examined = 0

    @property
    def known_pid(self):
        self.examined += 1
        return self.pid


def make_finder(current):
    runner = SimpleNamespace(table=SimpleNamespace(current=current, kept={}), commands=None)
    context = SimpleNamespace(domains=SimpleNamespace(instance="test"))
    return SenderFinder(context, runner)


def test_further_message_of_a_sender_examines_no_other_daemon():
    idle = FakeRun(os.getpid() + 1)
    finder = make_finder({"idle": idle, "app": FakeRun(os.getpid())})
    assert finder.identify(os.getpid(), 0, -1, "first") == "app"
    idle.examined = 0
    assert finder.identify(os.getpid(), 0, -1, "second") == "app"
    assert idle.examined == 0


def test_reused_pid_does_not_count_for_the_daemon_that_had_it():
    first, second = FakeRun(os.getpid()), FakeRun(os.getpid() + 1)
    finder = make_finder({"first": first, "second": second})
    assert finder.identify(os.getpid(), 0, -1, "text") == "first"
    first.pid, second.pid = second.pid, first.pid
    assert finder.identify(os.getpid(), 0, -1, "text") == "second"
