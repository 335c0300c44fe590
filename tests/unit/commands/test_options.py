"""The option parser shared by the subcommands."""

import pytest

from lowsuper.core.base.options import OPERAND, OptionError, OptionParser, OptionSpec, split_known

SPECS = (OptionSpec("quiet", "q"), OptionSpec("user", "u", "NAME"))


def test_unknown_arguments_pass_through_unchanged() -> None:
    others = ["a.ini", "-qM", "--quiet=true", "--uid", "7", "--", "-", ""]
    assert split_known(["-q", *others, "-u="], SPECS) == ({"quiet": "", "user": ""}, others)


def test_parsing_can_stop_at_an_operand() -> None:
    parser = OptionParser(["ls", "-u"], SPECS)
    assert next(parser.parse_known()) == (OPERAND, "ls")
    assert parser.remaining == ["-u"]


def test_letters_combine_until_a_double_dash() -> None:
    parsed = list(OptionParser(["-quroot", "--user", "--", "--", "-q"], SPECS).parse())
    assert parsed == [("quiet", ""), ("user", "root"), ("user", "--"), (OPERAND, "-q")]


@pytest.mark.parametrize("arg", ["-x", "-qu", "--use", "--user", "--quiet=1"])
def test_invalid_option_is_rejected(arg: str) -> None:
    with pytest.raises(OptionError):
        list(OptionParser([arg], SPECS).parse())


def test_lone_dash_is_an_operand() -> None:
    assert list(OptionParser(["-"], SPECS).parse()) == [(OPERAND, "-")]
