"""The directories that an image's WORKDIR and VOLUME need."""

from __future__ import annotations

import pytest

from lowsuper.image.declared import list_volumes
from lowsuper.image.directories import make_directories
from lowsuper.image.settings import read_settings


@pytest.mark.parametrize("target", ["/srv/current", "../srv/current", "../../../srv/current"])
def test_target_of_a_dangling_link_is_created_inside_the_root(tmp_path, target):
    (tmp_path / "opt").mkdir()
    (tmp_path / "opt/app").symlink_to(target)
    make_directories(str(tmp_path), "/opt/app/data")
    assert (tmp_path / "srv/current/data").is_dir()


def test_loop_of_links_is_left_alone(tmp_path):
    (tmp_path / "app").symlink_to("missing/../app")
    make_directories(str(tmp_path), "/app")
    assert (tmp_path / "app").is_symlink()


def test_file_systems_of_the_kernel_get_no_volume(tmp_path):
    (tmp_path / "config.json").write_text("{}")
    declared = ("/dev/shm", "/sys/fs/cgroup", "/devel")
    settings = read_settings(str(tmp_path)).replace(volumes=declared)
    assert [each.target for each in list_volumes(settings, str(tmp_path), (), "/v")] == ["/devel"]
