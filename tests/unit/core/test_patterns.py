"""The patterns of `watch` and `watch_ignore`."""

from __future__ import annotations

import pytest

from lowsuper.config.daemon.keys import parse_pattern
from lowsuper.core.spec.patterns import select, split_lists
from lowsuper.linux.paths.safepath import absolute_path


def is_selected(path: str, pattern: str, *ignored: str) -> bool:
    def locate(text):
        return absolute_path(text, "/tmp/[project]")

    root, selection = select(pattern, ignored, locate)
    if not f"{locate(path)}/".startswith(f"{root}/"):
        return False
    for name in filter(None, locate(path).removeprefix(root).split("/")):
        if not selection.has_descendants or (selection := selection.enter(name)) is None:
            return False
    return selection.has_file


@pytest.mark.parametrize(
    ("patterns", "selected", "others"),
    [
        ("*.py", "a.py .a.py", "src/a.py a.pyc .#a.py"),
        ("src/**/*.py", "src/a.py src/b/c/a.py", "a.py src/a.txt src/node_modules/a.py"),
        ("src/*", "src/a", "src/b/a src/.a.swp src/a~ src/4913 src/#a#"),
        ("src/", "src src/a src/b/.env", "src2 src/.git/HEAD src/b/__pycache__/a.pyc"),
        ("*/templates", "a/templates/b/c", "templates/c a/b/templates/c"),
        ("v[0-9]/?.c", "v1/a.c", "vx/a.c v1/ab.c"),
        ("**/node_modules/x/**", "a/node_modules/x/b", "node_modules/y node_modules/x/.git/a"),
        (".git/HEAD", ".git/HEAD", ".git/index"),
        ("** *.log tmp", "a b/log", "a.log b/c.log tmp/a b/tmp/a"),
        ("src/** src/gen/** **/*_test.py", "src/a.py src/b/gen/a", "src/gen/a src/b/a_test.py"),
        ("src/**/*.py tmp/**/*.py", "src/a.py", "src/tmp/b/a.py"),
        ("** *project*/*", "a b/c", "subproject/a"),
        ("/var/www/** var/**/*", "/var/www/a /var/www/src/a", "/var/www/var/cache/a"),
        ("/srv/app/src/** app/src/gen", "/srv/app/src/a", "/srv/app/src/gen/a"),
        ("../** ./gen", "../gen/a", "../[project]/gen/a"),
        ("** ./build", "src/build/a", "build/a"),
        ("/srv/app/** build/** /srv/app/*.db", "/srv/app/a/b.db", "/srv/app/build/a /srv/app/b.db"),
    ],
)
def test_selection(patterns, selected, others):
    paths = (*selected.split(), *others.split())
    assert [path for path in paths if is_selected(path, *patterns.split())] == selected.split()


@pytest.mark.parametrize("pattern", ["", "a\0", "*.{js,ts}", "src/**.py"])
def test_pattern_that_would_silently_miss_files_is_rejected(pattern):
    with pytest.raises(ValueError, match=r"\w"):
        parse_pattern(pattern)


@pytest.mark.parametrize(
    "patterns", [["src/*.[c,h]"], ["*.[c,h]", "lib", "[!],]"], ["a[", "b"], ["x,y/*.[c,h]"]]
)
def test_comma_in_a_class_does_not_separate_patterns(patterns):
    assert split_lists([", ".join(patterns)], lambda path: path == "x,y") == tuple(patterns)


def test_comma_separates_patterns_unless_the_whole_value_or_its_root_exists():
    values = ["a,b*", "x,y/*.c,*.h", "p,q/*.c", " s"]
    patterns = "a,b*", "x", "y/*.c", "*.h", "p", "q/*.c", " s"
    assert split_lists(values, {"a,b*", "x,y"}.__contains__) == patterns
    assert select("/*.conf", (), str)[0] == "/"
    assert all(is_selected(name, "[a-][bcd]") for name in ("-c", "ab"))
    assert not is_selected("ac", "a[b_d]")
    assert is_selected("*b", "*")
