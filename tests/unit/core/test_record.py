"""Immutable records."""

from __future__ import annotations

import pytest

from lowsuper.core.base.record import Record


class Point(Record):
    """Where something is."""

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


def test_positional_and_keyword_construction_are_equal():
    assert Point(1) == Point(x=1) == Point(1, 2, 3) == Point(1, z=3) == Point(z=3, y=2, x=1)
    assert (Point(1).x, Point(1).y, Point(1).z) == (1, 2, 3)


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
def test_record_when_fields_do_not_fit_is_refused(args, named):
    with pytest.raises(TypeError, match="Point"):
        Point(*args, **named)


def test_record_when_a_field_is_set_refuses():
    with pytest.raises(AttributeError):
        Point(1).x = 2
    with pytest.raises(AttributeError):
        Point(1).w = 2


def test_record_when_the_class_differs_is_not_equal():
    assert Point(1, 2, 3) != Other(1, 2, 3)
    assert Point(1, 2, 3) != (1, 2, 3)
    assert Empty() != ()
    assert len({Point(1), Point(1), Other(1, 2, 3)}) == 2


def test_replace_changes_only_the_named_fields():
    assert Point(1).replace(y=9) == Point(1, 9, 3)
    with pytest.raises(TypeError, match="w") as refused:
        Point(1).replace(w="secret")
    assert "secret" not in str(refused.value)
    with pytest.raises(TypeError):
        Point(1).replace(2)


def test_record_matches_by_position_and_by_keyword():
    match Point(1):
        case Point(1, y=2, z=z):
            assert z == 3
        case _:
            pytest.fail("did not match")


def test_record_keeps_other_class_attributes():
    assert (Point(1).sum, str(Point(4))) == (6, "at 4")
    assert repr(Point(1)) == "Point(x=1, y=2, z=3)"
    assert repr(Empty()) == "Empty()"
    assert (Point.__module__, Point.__qualname__) == (__name__, "Point")
    assert Point.__annotations__ == {"x": "int", "y": "int", "z": "int"}


def test_records_can_refer_to_each_other():
    point = Point(1)
    assert isinstance(point, Point)
    assert isinstance(point, Record)
    assert not isinstance(point, Other)
    assert not issubclass(Point, Other)
    assert issubclass(Point, Record)
    assert not isinstance((1, 2, 3), Record)


def test_record_class_is_an_ordinary_class():
    class Loud(Record):
        """Shouts."""

        word: str

        def __repr__(self):
            return super().__repr__().upper()

    assert (Loud.__doc__, Loud.__bases__, repr(Loud("a"))) == (
        "Shouts.",
        (Record,),
        "LOUD(WORD='A')",
    )


@pytest.mark.parametrize("base", [Point, Empty])
def test_subclass_of_a_record_is_refused(base):
    with pytest.raises(TypeError, match=base.__name__):

        class Derived(base):
            w: int = 4


def test_every_record_is_true():
    assert Empty()
    assert Point(0, 0, 0)
