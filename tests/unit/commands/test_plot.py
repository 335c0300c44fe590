"""The startup chart: dependencies and critical path."""

from __future__ import annotations

from xml.etree import ElementTree

from lowsuper.commands import plot

SVG = "{http://www.w3.org/2000/svg}"


def daemon_record(name, began, ready, *first, failure=None):
    return {"name": name, "began": began, "ready": ready, "first": [*first], "failure": failure}


FOUND = [
    daemon_record("web", 103.0, 104.0, "db", "cache"),
    daemon_record("db", 100.0, 103.0),
    daemon_record("cache", 100.0, 100.5),
    daemon_record("bad", 100.0, None, failure="<no> & never"),
    daemon_record("late", 400.0, 401.0),
    daemon_record("off", None, None),
]


def test_startup_covers_the_daemons_that_started_together():
    starts, others = plot.arrange(FOUND)
    assert [each.name for each in starts] == ["db", "cache", "bad", "web"]
    assert others == ["late", "off"]
    assert starts[-1] == plot.StartTiming("web", 3.0, 4.0, "db", 3.0)
    assert plot.critical_path(starts) == ["web", "db"]


def test_critical_path_ends_at_a_dependency_cycle():
    starts = [plot.StartTiming("a", 0.0, 1.0, "b"), plot.StartTiming("b", 0.0, 2.0, "a")]
    assert plot.critical_path(starts) == ["b", "a"]


def test_chart_is_self_contained_and_within_bounds():
    text = plot.draw("shop", *plot.arrange(FOUND))
    root = ElementTree.fromstring(text)
    width, height = float(root.get("width")), float(root.get("height"))
    bars = [each for each in root.iter(f"{SVG}rect") if each.get("class") != "paper"]
    assert [each.get("class") for each in bars] == ["slow", "bar", "bad", "slow"]
    for bar in bars:
        assert 0 < float(bar.get("x")) < float(bar.get("x")) + float(bar.get("width")) < width
        assert float(bar.get("y")) < height
    words = " ".join(each.text for each in root.iter(f"{SVG}text"))
    assert "1 s; waited 3 s for db" in words
    assert "not ready: <no> & never" in words
    assert "db → web" in words
    assert "initial startup: late, off" in words
    assert "prefers-color-scheme: dark" in text
    assert "url(" not in text


def test_chart_without_data_is_valid():
    for found in ([], [daemon_record("off", None, None)], [daemon_record("web", 5.0, 5.0)]):
        assert ElementTree.fromstring(plot.draw("x", *plot.arrange(found))).tag == f"{SVG}svg"


def test_late_start_is_measured_from_its_dependency():
    records = [daemon_record("db", 100.0, 103.0), daemon_record("added", 127.0, 128.0, "db")]
    root = ElementTree.fromstring(plot.draw("shop", *plot.arrange(records)))
    (note,) = [each.text for each in root.iter(f"{SVG}title") if each.text.startswith("added")]
    assert "24 s" in note
    assert "27 s" not in note
