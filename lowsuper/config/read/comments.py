"""Handle inline comments, which uWSGI does not support but users often write.

Like uWSGI, lowsuper reads `true ; text` as true and `60 ; seconds` as 60, and warns once. A comment
that becomes part of a string value, such as a path, is reported separately.
"""

from __future__ import annotations

from collections.abc import Callable

from lowsuper.config.read.ini import may_contain_comment
from lowsuper.core.base.units import AmbiguousValueError, strip_comment
from lowsuper.core.spec.values import ConfigProblem
lazy from lowsuper.config.read.option import Option

ADVICE = "put comments on a separate line"
_COMMENT_STARTS = (" ;", " #", "\t;", "\t#")


def has_comment(text: str) -> bool:
    """Return whether the text contains `;` or `#` preceded by whitespace."""
    return any(mark in text for mark in _COMMENT_STARTS)


class InlineCommentChecker:
    """Strips inline comments from values and reports them in a single warning."""

    def __init__(self, problems: list[ConfigProblem]) -> None:
        self._problems = problems
        self._cleaned: list[Option] = []

    def clean(self, option: Option, parse: Callable[[str], object]) -> Option:
        """Strip an inline comment or quotes if `parse` accepts the value only without them."""
        if not may_contain_comment(option.value):
            return option
        try:
            parse(option.value)
        except ValueError:
            stripped = strip_comment(option.value)
        else:
            return option
        try:
            parse(stripped)
        except AmbiguousValueError:
            pass  # the builder reports it
        except ValueError:
            return option
        self._cleaned.append(option)
        return option.replace(value=stripped)

    def clean_items(self, option: Option, is_valid: Callable[[str], bool]) -> Option:
        """Strip an inline comment from the last item of an `attach-daemon2` option."""
        head, comma, last = option.value.rpartition(",")
        if not comma or not has_comment(last) or is_valid(last):
            return option
        stripped = strip_comment(last)
        if not is_valid(stripped):
            return option
        self._cleaned.append(option)
        return option.replace(value=f"{head},{stripped}")

    def check_text(self, option: Option, *, is_name: bool, daemon: str = "") -> None:
        """Warn about a comment or quotes that become part of a string value, as in uWSGI.

        For a user or group name (`is_name`), this is an error.
        """
        if has_comment(option.value):
            reason = "the inline comment is treated as part of the value, as in uWSGI"
            advice = ADVICE
        elif len(option.value) > 1 and option.value[0] == option.value[-1] in ("'", '"'):
            reason = "the quotes are treated as part of the value, as in uWSGI"
            advice = "remove them"
        else:
            return
        self._problems.append(
            ConfigProblem(option.origin, reason, daemon, advice, is_error=is_name)
        )

    def finish(self) -> None:
        """Add one warning that lists the options whose comments or quotes were stripped."""
        if self._cleaned:
            first = self._cleaned[0].origin
            keys = ", ".join(dict.fromkeys(option.name for option in self._cleaned))
            reason = (
                f"inline comments or quotes were stripped from {keys}; {ADVICE} and do not "
                "quote values"
            )
            self._problems.append(
                ConfigProblem(first.replace(key="", value=""), reason, is_error=False)
            )
