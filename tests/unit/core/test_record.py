"""Immutable records, in both the C implementation and the Python fallback."""

from __future__ import annotations

import gc
import importlib.util
import inspect
import sys
import weakref

import pytest

import lowsuper.core.base.record
from lowsuper.core import daemon, events, master
from lowsuper.core.base.record import Record
from lowsuper.core.spec import model
from lowsuper.process import plan

SOURCE = """
from __future__ import annotations

class Point(Record):
    \"\"\"Where something is.\"\"\"

    x: int
    y: int = 2
    z: int = 3

    @property
    def sum(self) -> int:
        return self.x + self.y + self.z

    def __str__(self) -> str:
        return f"at {self.x}"

class Other(Record):
    x: int
    y: int
    z: int

class Empty(Record):
    pass
"""


@pytest.fixture(scope="module", params=["c", "python"])
def made(request):
    """The three classes, and the `Record` that they were made with."""
    module = lowsuper.core.base.record
    if request.param == "c":
        assert module.make_class is not None, "csrc/extension/record.c does not know this Python"
    else:
        spec = importlib.util.find_spec("lowsuper.core.base.record")
        module = importlib.util.module_from_spec(spec)
        compiled = sys.modules.pop("lowsuper._record", None)
        sys.modules["lowsuper._record"] = None
        try:
            spec.loader.exec_module(module)
        finally:
            sys.modules["lowsuper._record"] = compiled
        assert module.make_class is None
    names = {"Record": module.Record, "__name__": "places"}
    exec(compile(SOURCE, "places", "exec", dont_inherit=True), names)
    return type("Made", (), {name: names[name] for name in ("Record", "Point", "Other", "Empty")})


def test_positional_and_keyword_construction_are_equal(made):
    point = made.Point
    assert point(1) == point(x=1) == point(1, 2, 3) == point(1, z=3) == point(z=3, y=2, x=1)
    assert (point(1).x, point(1).y, point(1).z) == (1, 2, 3)


@pytest.mark.parametrize(
    ("args", "named"),
    [
        ((), {}),
        ((), {"y": 1}),
        ((1, 2, 3, 4), {}),
        ((1,), {"x": 1}),
        ((1,), {"w": 1}),
        ((1, 2, 3), {"z": 3}),
    ],
)
def test_record_when_fields_do_not_fit_is_refused(made, args, named):
    with pytest.raises(TypeError, match="Point"):
        made.Point(*args, **named)


def test_record_when_a_field_is_set_refuses(made):
    with pytest.raises(AttributeError):
        made.Point(1).x = 2
    with pytest.raises(AttributeError):
        made.Point(1).w = 2


def test_record_when_the_class_differs_is_not_equal(made):
    point, other, empty = made.Point, made.Other, made.Empty
    assert point(1, 2, 3) != other(1, 2, 3)
    assert point(1, 2, 3) != (1, 2, 3)
    assert empty() != ()
    assert len({point(1), point(1), other(1, 2, 3)}) == 2


def test_replace_changes_only_the_named_fields(made):
    assert made.Point(1).replace(y=9) == made.Point(1, 9, 3)
    with pytest.raises(TypeError, match="w") as refused:
        made.Point(1).replace(w="secret")
    assert "secret" not in str(refused.value)
    with pytest.raises(TypeError):
        made.Point(1).replace(2)


def test_record_matches_by_position_and_by_keyword(made):
    match made.Point(1):
        case made.Point(1, y=2, z=z):
            assert z == 3
        case _:
            pytest.fail("did not match")


def test_record_keeps_other_class_attributes(made):
    assert (made.Point(1).sum, str(made.Point(4))) == (6, "at 4")
    assert repr(made.Point(1)) == "Point(x=1, y=2, z=3)"
    assert repr(made.Empty()) == "Empty()"
    assert (made.Point.__module__, made.Point.__qualname__) == ("places", "Point")
    assert made.Point.__annotations__ == {"x": "int", "y": "int", "z": "int"}


def test_records_can_refer_to_each_other(made):
    point = made.Point(1)
    assert isinstance(point, made.Point)
    assert isinstance(point, made.Record)
    assert not isinstance(point, made.Other)
    assert not issubclass(made.Point, made.Other)
    assert issubclass(made.Point, made.Record)
    assert not isinstance((1, 2, 3), made.Record)


def test_records_release_their_field_values(made):
    """This includes reference cycles, so the garbage collector must traverse records."""

    class Held:
        pass

    held = Held()
    held.record = made.Point([held])
    seen = weakref.ref(held)
    del held
    gc.collect()
    assert seen() is None


def test_creating_records_keeps_no_references(made):
    value = object()
    before = sys.getrefcount(value)
    for _ in range(100):
        made.Point(value, z=value).replace(y=value)
        with pytest.raises(TypeError):
            made.Point(value, w=value)
    assert sys.getrefcount(value) == before


@pytest.mark.parametrize("module", [events, daemon, master, model, plan])
def test_module_has_records_that_do_not_inherit_from_each_other(module):
    found = [
        value
        for _, value in inspect.getmembers(module, inspect.isclass)
        if issubclass(value, Record) and value is not Record
    ]
    assert found
    assert len({value.__bases__ for value in found}) == 1
