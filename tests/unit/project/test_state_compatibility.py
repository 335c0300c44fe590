"""A new master refuses saved state if it cannot talk to the running auxiliary processes."""

from __future__ import annotations

import os

import pytest

from lowsuper.core.base.errors import LowsuperError
from lowsuper.linux.native import lib
from lowsuper.master import state_file


def round_trip(protocol):
    fd = state_file.write({"version": state_file.VERSION, "release": "0", "tongue": protocol})
    try:
        return state_file.read(fd)
    finally:
        os.close(fd)


@pytest.mark.parametrize("difference", [-1, 1])
def test_only_the_same_protocol_version_is_accepted(difference):
    assert round_trip(lib.LOWSUPER_PROTOCOL_VERSION)["tongue"] == lib.LOWSUPER_PROTOCOL_VERSION
    with pytest.raises(LowsuperError):
        round_trip(lib.LOWSUPER_PROTOCOL_VERSION + difference)
