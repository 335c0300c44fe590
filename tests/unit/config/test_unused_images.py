"""Which images a master can do without, and which it does not even try to fetch."""

from __future__ import annotations

import pytest

from lowsuper.core.base.errors import ConfigError
from lowsuper.image import resolve
from lowsuper.image.cache import ImageCache, ImageError
from tests.support.pure.config_world import load_text

BIG = "docker://example.org/big"
DAEMONS = f"""
[daemon:db]
command = db
[daemon:big]
image = {BIG}
"""
CLIENT = "[daemon:client]\ncommand = client\nwants = big\n"
SKIP = "fetch-unused-images = false"


@pytest.fixture
def pulls(monkeypatch):
    """Make every image unavailable; return the list of attempted downloads."""
    references = []

    def pull(_resolver, reference):
        references.append(reference)
        raise ImageError("unavailable")

    monkeypatch.setattr(resolve._Resolver, "_pull", pull)
    monkeypatch.setattr(resolve._Resolver, "check_user", lambda _: None)
    for name in ("open", "sweep", "find"):
        monkeypatch.setattr(ImageCache, name, lambda *_, **__: "")
    return references


def load(rest="", only=(), option=""):
    return load_text(f"[lowsuper]\n{option}{DAEMONS}{rest}").replace(only=only)


def list_warnings(spec, **options):
    notices = resolve.resolve_images(spec, fetch=True, **options).notices
    return [each.advice for each in notices if each.origin.key == "image"]


@pytest.mark.parametrize(
    ("rest", "only"), [("", ("db",)), (CLIENT, ("db",)), ("start = manual", ())]
)
def test_unused_image_gives_a_warning_or_is_skipped(pulls, rest, only):
    assert list_warnings(load(rest, only, SKIP), is_run=True) == []
    assert not pulls
    [advice] = list_warnings(load(rest, only), is_run=True)
    assert f"lowsuper image pull {BIG}" in advice
    assert pulls == [BIG]


@pytest.mark.parametrize("option", ["", SKIP])
@pytest.mark.parametrize(
    ("rest", "only", "is_run"),
    [
        ("", (), True),
        (CLIENT, ("client",), True),
        (f"[daemon:twin]\nimage = {BIG}", ("twin",), True),
        ("start = manual", ("big",), True),
        ("start = manual", (), False),
    ],
)
def test_needed_image_is_an_error(pulls, option, rest, only, is_run):
    with pytest.raises(ConfigError):
        list_warnings(load(rest, only, option), is_run=is_run)
    assert pulls == [BIG]


@pytest.mark.usefixtures("pulls")
def test_reload_needs_only_the_images_of_daemons_that_may_be_running():
    spec = load(CLIENT, ("db",))
    assert len(list_warnings(spec, is_run=True, active=spec.daemons)) == 1
    fetched = [each.replace(root=each.image and "/cache/root") for each in spec.daemons]
    with pytest.raises(ConfigError):
        list_warnings(spec, is_run=True, active=fetched)
