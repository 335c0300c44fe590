"""Parsing and formatting of values with units."""

import signal

import pytest

from lowsuper.core.base.signals import parse_signal
from lowsuper.core.base.suggest import nearest_name
from lowsuper.core.base.units import (
    SECOND,
    parse_bool,
    parse_duration,
    parse_int,
    parse_mode,
    parse_size,
    strip_comment,
)


@pytest.mark.parametrize("text", ["true", "yes", "on", "1", "TRUE", " On ", ""])
def test_parse_bool_true(text):
    assert parse_bool(text) is True


@pytest.mark.parametrize("text", ["false", "no", "off", "0", "No"])
def test_parse_bool_false(text):
    assert parse_bool(text) is False


@pytest.mark.parametrize("text", ["2", "maybe", "truee"])
def test_parse_bool_of_another_word_is_refused(text):
    with pytest.raises(ValueError, match="invalid boolean"):
        parse_bool(text)


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("true  # always", "true"),
        ("60 ; seconds", "60"),
        ("022;files", "022"),
        ('"false"', "false"),
        ("'on' ; x", "on"),
        ("plain", "plain"),
        ("'a", "'a"),
        ("'a' b'", "a' b"),
        ("; all of it", ""),
    ],
)
def test_strip_comment_preserves_the_command(text, value):
    assert strip_comment(text) == value


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        ("10", 10),
        ("10s", 10),
        ("1.5", 1.5),
        ("2m", 120),
        ("500ms", 0.5),
        ("1m30s", 90),
        ("1 h", 3600),
        ("0", 0),
        (".25s", 0.25),
        ("1d", 86400),
        ("250us", 0.00025),
    ],
)
def test_parse_duration(text, seconds):
    assert parse_duration(text) == int(seconds * SECOND)


@pytest.mark.parametrize("text", ["", "s", "-1", "1x", "1.2.3", "ten", "nan", "inf", "1e3", "٣"])
def test_parse_duration_of_anything_else_is_refused(text):
    with pytest.raises(ValueError, match="invalid duration"):
        parse_duration(text)


def test_huge_duration_is_refused():
    with pytest.raises(ValueError, match="100 years"):
        parse_duration("99999d")


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("15", 15),
        ("TERM", signal.SIGTERM),
        ("sigquit", signal.SIGQUIT),
        ("SIGHUP", signal.SIGHUP),
        ("RTMIN", signal.SIGRTMIN),
        ("RTMIN+3", signal.SIGRTMIN + 3),
        ("SIGRTMAX-1", signal.SIGRTMAX - 1),
        ("64", 64),
    ],
)
def test_parse_signal(text, number):
    assert parse_signal(text) == number


@pytest.mark.parametrize("text", ["0", "65", "", "RTMIN+99", "RTMAX+1", "-9", "12345"])
def test_parse_signal_that_does_not_exist_is_refused(text):
    with pytest.raises(ValueError, match="signal"):
        parse_signal(text)


def test_parse_signal_suggests_the_closest_match():
    with pytest.raises(ValueError, match=r"did you mean TERM\?"):
        parse_signal("SIGTERMM")


@pytest.mark.parametrize(("text", "mode"), [("022", 0o22), ("0o77", 0o77), ("7", 7), ("0000", 0)])
def test_parse_mode(text, mode):
    assert parse_mode(text) == mode


@pytest.mark.parametrize("text", ["", "8", "rwx", "10000", "-1", "0x7"])
def test_parse_mode_that_is_not_octal_is_refused(text):
    with pytest.raises(ValueError, match="octal"):
        parse_mode(text)


def test_parse_size():
    assert [parse_size(text) for text in ("4096", "64k", "10M", "1GiB")] == [
        4096,
        65536,
        10 << 20,
        1 << 30,
    ]
    with pytest.raises(ValueError, match="size"):
        parse_size("1.5x")


def test_parse_int_keeps_its_bounds():
    assert parse_int("42", maximum=42) == 42
    for text in ("43", "-1"):
        with pytest.raises(ValueError, match="between 0 and 42"):
            parse_int(text, maximum=42)
    with pytest.raises(ValueError, match="must be an integer"):
        parse_int("4_2")


def test_nearest_name_is_empty_without_a_close_match():
    assert nearest_name("pidflie", ["pidfile", "uid"]) == "pidfile"
    assert nearest_name("zzz", ["pidfile", "uid"]) == ""


@pytest.mark.parametrize(
    ("parse", "text", "reason"),
    [
        (parse_int, "\u0661", "must be an integer"),
        (parse_int, "1" * 5000, "must be between"),
        (parse_size, "1M1k", "invalid size"),
        (parse_mode, "0" * 9, "invalid mode"),
        (parse_size, "1ib", "invalid size"),
        (parse_signal, "\u0661", "unknown signal"),
        (parse_signal, "RTMIN+x", "unknown signal"),
    ],
    ids=lambda value: str(value)[:12] if isinstance(value, str) else value.__name__,
)
def test_near_miss_gets_the_parsers_own_error(parse, text, reason):
    with pytest.raises(ValueError, match=reason):
        parse(text)


@pytest.mark.parametrize("text", ["1 30", "1 30s", "1. 5", "1s 30s", "1s 30", "500ms 2s", "1h30"])
def test_two_durations_are_not_merged(text):
    with pytest.raises(ValueError, match="ambiguous"):
        parse_duration(text)


@pytest.mark.parametrize("text", ["1 min 30 s", "1m 30s", "1m30", "0h 1.5 m", "60s30s", "30s1m"])
def test_spaces_and_units_within_one_duration(text):
    assert parse_duration(text) == 90 * SECOND


def test_spaces_in_a_size_only_separate_thousands():
    assert parse_size("10 000 000") == 10_000_000
    assert parse_size("1 024 KiB") == 1 << 20
    for text in ("1 2G", "4096 8192", "1024 512"):
        with pytest.raises(ValueError, match="ambiguous"):
            parse_size(text)
