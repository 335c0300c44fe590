"""The master's log follows the disk that holds it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from lowsuper.core.spec.devices import DeviceStatus
from lowsuper.core.spec.machine import MEMORY_LOG
from lowsuper.core.spec.model import MasterSpec
from lowsuper.init.log_file import follow_mounts


@pytest.mark.parametrize(("directory", "target"), [("link", "disk"), ("disk", "link")])
def test_log_leaves_a_missing_disk_that_it_reaches_through_a_link(tmp_path, directory, target):
    (tmp_path / "link").symlink_to("disk")
    spec = MasterSpec(name="init", logto=f"{tmp_path}/{directory}/master.log")
    master = Mock(spec=["spec", "log", "supervisor", "config"])
    master.spec = spec
    follow_mounts(master, spec, {f"{tmp_path}/other": DeviceStatus("missing", "")})
    assert not master.log.configure.called
    follow_mounts(master, spec, {f"{tmp_path}/{target}": DeviceStatus("missing", "")})
    assert master.log.configure.call_args.args[0] == MEMORY_LOG
