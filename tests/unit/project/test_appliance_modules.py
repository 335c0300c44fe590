"""An appliance image contains every module that lowsuper can import in it."""

from __future__ import annotations

from imports import list_needed
from runtime import BASE_MODULES, LEGION_PACKAGES


def test_image_has_the_modules_that_are_imported_by_a_computed_name():
    found = list_needed(*BASE_MODULES, without=("yaml", "ssl", *LEGION_PACKAGES))
    subcommands = {"lowsuper.init.command", "lowsuper.check.command", "lowsuper.commands.power"}
    assert subcommands | {"lowsuper.config.daemon.restart"} <= found.keys()
    assert not {"pytest", "pyroute2"} & found.keys()
