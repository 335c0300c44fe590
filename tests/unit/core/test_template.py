"""Templates, and the ways in which Compose and systemd split their results."""

from __future__ import annotations

import pytest

from lowsuper.core.spec.template import expand, list_unset, split_compose, split_value


@pytest.mark.parametrize(
    ("text", "words", "is_complete"),
    [
        ("""a'b "c'd "" 'e\\f'""", ['ab "cd', "", "e\\f"], True),
        ("\\ a b\\tc", [" a", "b\tc"], True),
        ("a $(b c) `d e` (f g) $h i", ["a", "$(b c)", "`d e`", "(f", "g)", "$h", "i"], True),
        ("x(a b)", ["x(a", "b)"], True),
        ("a 2>log", ["a"], False),
        ("a >log", ["a"], False),
        ("a b>log", ["a", "b"], False),
        ("sleep 2; b", ["sleep", "2"], False),
    ],
)
def test_compose_splits_words_up_to_the_first_operator(text, words, is_complete):
    assert split_compose(text) == (words, is_complete)


@pytest.mark.parametrize("text", ["a \\", "a 'b", "a $(b"])
def test_compose_refuses_an_unfinished_word(text):
    with pytest.raises(ValueError, match=r"backslash|closing"):
        split_compose(text)


def test_systemd_splits_a_value_outside_quotes_even_if_they_are_unbalanced():
    assert split_value("""a\\ b "c 'd" 'e f""") == ["a b", "c 'd", "e f"]


@pytest.mark.parametrize(
    ("text", "is_named"),
    [("$WORD", True), ("x${word}", True), ("$word", False), ("pass$WORD", False)],
)
def test_error_does_not_name_what_may_be_the_rest_of_a_password(text, is_named):
    with pytest.raises(ValueError, match="not set") as caught:
        expand(text, {}, strict=True)
    assert ("word" in str(caught.value).lower()) == is_named


def test_unset_variables_are_those_without_a_value_or_default():
    assert list_unset("$A ${B} ${C:-x} $D", {"D": ""}) == ["A", "B"]


def test_only_the_first_hundred_unset_variables_are_kept():
    names = [f"V{number}" for number in range(200)]
    assert list_unset(" ".join(f"${name}" for name in names), {}) == names[:100]
