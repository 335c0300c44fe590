"""The name of a `listen` socket in a directory of the daemon's user."""

import os
import socket
import subprocess

import pytest

from lowsuper.linux.files import closing_fd
from lowsuper.linux.paths import pathpolicy
from lowsuper.linux.socket_name import bind_by_name
from tests.support.masters import DEADLINE, NOBODY, PROGRAM, needs_root

pytestmark = needs_root

WITHOUT_CHROOT = ["setpriv", "--bounding-set=-sys_chroot", "--inh-caps=-sys_chroot"]


@pytest.fixture
def directory(masters):
    path = masters.directory / "s"
    path.mkdir()
    os.chown(path, NOBODY, NOBODY)
    return path


def test_socket_has_its_path_as_its_name(masters, directory):
    path = directory / "a"
    masters.start(
        f"chmod-socket = 660\n[daemon:a]\ncommand = sleep 1000\nuid = {NOBODY}\nlisten = {path}\n"
    )
    with socket.socket(socket.AF_UNIX) as client:
        client.connect(str(path))
        assert client.getpeername() == str(path)
    assert (path.stat().st_uid, path.stat().st_mode & 0o777) == (NOBODY, 0o660)
    assert os.listdir(directory) == ["a"]


def test_link_that_appears_after_the_verification_is_not_followed(masters, directory):
    elsewhere = masters.directory / "elsewhere"
    elsewhere.mkdir()
    with closing_fd(os.open(directory, os.O_PATH)) as fd, socket.socket(socket.AF_UNIX) as sock:
        verified = directory.rename(masters.directory / "verified")
        directory.symlink_to(elsewhere)
        assert bind_by_name(sock, f"{directory}/../s/a", fd)
    assert (os.listdir(verified), os.listdir(elsewhere)) == (["a"], [])


def test_private_directory_that_was_replaced_is_not_used(directory, monkeypatch):
    (directory / "theirs").mkdir(0o700)
    os.chown(directory / "theirs", NOBODY, NOBODY)
    with (
        closing_fd(os.open(directory, os.O_PATH)) as fd,
        socket.socket(socket.AF_UNIX) as sock,
        monkeypatch.context() as patch,
    ):
        mkdir = os.mkdir

        def create_and_replace(name, mode, dir_fd=None):
            mkdir(name, mode, dir_fd=dir_fd)
            if dir_fd == fd:
                (directory / "theirs").rename(directory / name)

        patch.setattr(os, "mkdir", create_and_replace)
        assert not bind_by_name(sock, f"{directory}/a", fd)


def test_directory_that_root_in_a_container_can_enter_is_not_used(directory, monkeypatch):
    exposed = pathpolicy.pack_exposed([str(directory)])
    monkeypatch.setattr(pathpolicy, "find_exposed", lambda _: exposed)
    with closing_fd(os.open(directory, os.O_PATH)) as fd, socket.socket(socket.AF_UNIX) as sock:
        assert not bind_by_name(sock, f"{directory}/a", fd)


@pytest.mark.parametrize("prefix", [[], WITHOUT_CHROOT])
def test_check_warns_only_if_the_name_cannot_be_set(masters, directory, prefix):
    file = masters.directory / "a.ini"
    file.write_text(f"[daemon:a]\ncommand = sleep 1000\nlisten = {directory}/a\n")
    command = [*prefix, *PROGRAM, "check", file]
    output = subprocess.check_output(command, stderr=subprocess.STDOUT, timeout=DEADLINE)
    assert (b"/proc/self/fd" in output) == bool(prefix)
