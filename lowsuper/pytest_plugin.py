"""The pytest plugin: the `services` fixture, and daemon output in the reports of failed tests.

pytest loads this module automatically wherever lowsuper is installed. It must therefore work with
old versions of pytest and pluggy, and it imports the client only when a test uses the fixture.
"""

from __future__ import annotations

import sys

import pytest

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator, Iterator
    from typing import Any

    from lowsuper.client.launch import Launched

FILE, SCOPE, TIMEOUT = "lowsuper_file", "lowsuper_scope", "lowsuper_timeout"
# "package" is missing because pytest treats it as "session" for a fixture defined in a plugin.
SCOPES = ("session", "module", "class", "function")
LINES = 20
TIMEOUT_HELP = "seconds to wait for all daemons to become ready"

_parser: pytest.Parser


def pytest_addoption(parser: pytest.Parser) -> None:
    """Register the settings for pytest.ini or pyproject.toml."""
    global _parser  # noqa: PLW0603  # a Config has no public reference to its parser
    _parser = parser
    parser.addini(FILE, "configuration file for the services fixture", default="services.ini")
    parser.addini(SCOPE, f"scope of the services fixture: {', '.join(SCOPES)}", default="session")
    parser.addini(TIMEOUT, TIMEOUT_HELP, default="60")


def pytest_configure(config: pytest.Config) -> None:
    """Validate the scope, and accept the timeout as either a string or a number."""
    scope = config.getini(SCOPE)
    if scope not in SCOPES:
        raise pytest.UsageError(f"{SCOPE} = {scope}: must be one of {', '.join(SCOPES)}")
    try:
        config.getini(TIMEOUT)
    except (TypeError, pytest.UsageError):
        # In native TOML tables, pytest 9 requires the value to have the registered type.
        _parser.addini(TIMEOUT, TIMEOUT_HELP, type="float", default=60)


def _choose_scope(fixture_name: str, config: pytest.Config) -> Any:  # noqa: ANN401  # a private type
    return config.getini(SCOPE)


@pytest.fixture(scope=_choose_scope)
def services(request: pytest.FixtureRequest) -> Iterator[Launched]:
    """Run the daemons of services.ini and provide a client connected to their master.

    With session scope, the file is read from pytest's root directory. Otherwise the search starts
    in the test's directory and continues upwards. See lowsuper-python(7).
    """
    from pathlib import Path

    import lowsuper

    config = request.config
    directory = config.rootpath
    if request.scope != "session":
        path = Path(getattr(request, "path", None) or request.node.fspath)  # pytest 6 has no path
        above = (each for each in path.parents if (each / config.getini(FILE)).is_file())
        directory = next(above, directory)
    try:
        timeout = float(config.getini(TIMEOUT))
    except ValueError:
        raise pytest.UsageError(f"{TIMEOUT} = {config.getini(TIMEOUT)}: must be a number") from None
    try:
        with lowsuper.launch(directory / config.getini(FILE), timeout=timeout) as master:
            yield master
    except lowsuper.LaunchError as error:
        # The message is complete, so omit the traceback and the cause.
        raise pytest.fail.Exception(f"{error}", pytrace=False) from None


@pytest.hookimpl(hookwrapper=True)  # wrapper=True would require pluggy 1.2
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Add the last output of each daemon to the report of a failed test."""
    outcome = yield
    launching = sys.modules.get("lowsuper.client.launch")
    if launching is None or outcome.excinfo is not None:
        return
    report = outcome.get_result()
    if report.failed:
        for master in launching.list_launched():
            report.sections += (
                (f"Daemon {name}", text) for name, text in master.describe(LINES).items()
            )
