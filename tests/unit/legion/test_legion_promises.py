"""Saved election promises are restored only if intact and from the current boot."""

from __future__ import annotations

import json
import os
from zlib import crc32

import pytest

from lowsuper.legion.promises import PromiseFile
from lowsuper.legion.udp.states import Member, SavedPromises
from lowsuper.linux import native

UUID = "1" * 36
CHOSEN = Member(7, "b", UUID, 50, 1_700_000_000, vote=(7, UUID), seq=9, wish=UUID)


@pytest.fixture
def fd():
    found = native.memfd_create("memory")
    yield found
    os.close(found)


@pytest.mark.parametrize("memory", [SavedPromises(100), SavedPromises(100, 30, CHOSEN)])
def test_next_agent_restores_the_latest_promises(fd, memory):
    store = PromiseFile(fd)
    assert store.load("l") is None
    store.save("l", SavedPromises(90, 20, CHOSEN.replace(name="a much longer name")))
    store.save("other", SavedPromises(95))
    store.save("l", memory)
    assert PromiseFile(fd).load("l") == memory
    assert PromiseFile(fd).load("other") == SavedPromises(95)
    store.save("l", None)
    assert PromiseFile(fd).load("l") is None


def test_end_of_a_promise_is_restored_and_optional(fd):
    promises = SavedPromises(100, 30, CHOSEN.replace(promised_until=95))
    PromiseFile(fd).save("l", promises)
    assert PromiseFile(fd).load("l") == promises
    document = json.loads(os.pread(fd, 4096, 0).partition(b" ")[2])
    del document["legions"]["l"]["until"]  # as in earlier releases
    line = json.dumps(document).encode()
    os.pwrite(fd, b"%08x %s\n" % (crc32(line), line), 0)
    assert PromiseFile(fd).load("l") == SavedPromises(100, 30, CHOSEN)


def test_unsavable_promises_invalidate_the_previous_record(fd):
    PromiseFile(fd).save("l", SavedPromises(100))
    PromiseFile(fd).save("l", None)
    assert PromiseFile(fd).load("l") is None


def test_partial_line_and_line_of_another_boot_are_ignored(fd):
    PromiseFile(fd).save("l", SavedPromises(100, 30, CHOSEN))
    whole = os.pread(fd, 4096, 0)
    os.pwrite(fd, b"x", len(whole) - 20)
    assert PromiseFile(fd).load("l") is None
    line = whole.split(b" ", 1)[1].strip()
    boot = line.index(b'"boot"') + 10
    line = line[:boot] + b"?" + line[boot + 1 :]
    os.pwrite(fd, b"%08x %s\n" % (crc32(line), line), 0)
    assert PromiseFile(fd).load("l") is None


@pytest.mark.parametrize("text", ["7", "{}", "[[", '{"boot": 1, "legions": []}', "[" * 30000])
def test_invalid_file_is_ignored(fd, text):
    os.pwrite(fd, b"%08x %s\n" % (crc32(text.encode()), text.encode()), 0)
    assert PromiseFile(fd).load("l") is None


def test_without_a_file_nothing_is_kept():
    store = PromiseFile(-1)
    store.save("l", SavedPromises(100))
    assert store.load("l") is None
