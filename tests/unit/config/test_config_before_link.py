"""`before_link` is refused where a oneshot cannot precede the link."""

import pytest

from lowsuper.core.base.errors import ConfigError
from tests.support.pure.config_world import load_lines

EARLY = "type=oneshot,release=/current,before_link=true"


def load(**daemons):
    return load_lines(*(f"attach-daemon2 = name={x},cmd=x,{keys}" for x, keys in daemons.items()))


@pytest.mark.parametrize(
    ("daemons", "key"),
    [
        ({"a": "release=/current,before_link=true"}, "before_link"),
        ({"a": "type=oneshot,before_link=true"}, "before_link"),
        ({"a": f"{EARLY},start=manual"}, "before_link"),
        ({"a": f"{EARLY},every=1h"}, "before_link"),
        ({"a": f"{EARLY},after=b", "b": "release=/current"}, "before_link"),
        ({"a": f"{EARLY},wants=b", "b": "requires=c", "c": "release=/current"}, "before_link"),
        ({"a": "stop_first=true,requires=b", "b": "requires=c", "c": EARLY}, "stop_first"),
    ],
)
def test_combination_is_refused(daemons, key):
    with pytest.raises(ConfigError) as caught:
        load(**daemons)
    (problem,) = caught.value.problems
    assert (problem.daemon, problem.origin.key) == ("a", key)


def test_dependencies_without_a_release_or_with_the_key_are_accepted():
    spec = load(
        db="stop_first=true", migrate=f"{EARLY},requires=db", smoke=f"{EARLY},after=migrate"
    )
    assert not spec.notices
