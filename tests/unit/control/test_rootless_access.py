"""Who may run a command in the image of an ordinary user's master."""

from __future__ import annotations

import os

import pytest

from lowsuper.control.protocol import RequestError
from lowsuper.master.daemons.access import require_access
from lowsuper.process.plan import EXEC, SpawnPlan, UserIdentity
from tests.support.pure.config_world import load_text


def test_client_with_the_number_of_the_images_user_is_another_user():
    number = os.geteuid() + 1
    master = load_text("[daemon:app]\ncommand = a\n")
    client = UserIdentity(number, number, ())
    plan = SpawnPlan("app", EXEC, (), (), (), (), uid=number, gid=number, groups=())
    require_access(master, client, "app", None, lambda: plan)
    with pytest.raises(RequestError):
        require_access(master, client, "app", None, lambda: plan.replace(is_rootless=True))
