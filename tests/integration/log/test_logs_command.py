"""What `lowsuper logs` finds, with and without a master, and what it says about the rest."""

from __future__ import annotations

import json
import os
import re
import subprocess
from io import BytesIO

import pytest

from tests.support.control import socket_of
from tests.support.live.logs import daemon, logs
from tests.support.masters import Master, needs_root, wait_text
from tests.support.polling import wait_until

HEAD = "[lowsuper]\nstate-dir = {T}/state\n"


def test_pipe_is_told_of_omitted_lines(masters, tmp_path):
    counts = {"ten": 10, "more": 11}
    text = (daemon(f"seq {n}; exec sleep 1000", f"log = ./{x}", x) for x, n in counts.items())
    masters.start(HEAD + "".join(text))
    for name, count in counts.items():
        wait_text(tmp_path / name, f"^{count}$")
        result = logs(masters, name)
        assert result.stdout.split() == [str(each) for each in range(count - 9, count + 1)]
        assert bool(result.stderr) == (count > 10)
    assert len(logs(masters).stderr.splitlines()) == 1
    assert not any(logs(masters, "more", x).stderr for x in ("--lines=10", "--json", "-q"))
    with open("/dev/full", "w") as full:
        assert len(logs(masters, "more", stderr=full).stdout.split()) == 10


def test_lines_that_a_rotation_has_deleted_are_reported(masters, tmp_path):
    keys = "log = {T}/log\nlog_maxsize = 4k\nlog_backups = 1"
    masters.start(HEAD + daemon("seq 9000 | xargs -n 45; exec sleep 1000", keys))
    wait_text(tmp_path / "log", "9000$")
    notices = [bool(logs(masters, "-n", count, "web").stderr) for count in ("2", "100", "200")]
    assert notices == [False, True, True]


def write_night(directory):
    """Write a log of 36000 lines, a hundred per minute, as logrotate(8) would leave it."""
    minutes = [f"2020-01-01T{n // 60:02}:{n % 60:02}:00.000Z" for n in range(360)]
    lines = [f"{stamp} {n}\n" for stamp in minutes for n in range(100)]
    for index, name in enumerate(("web.log.2", "web.log.1", "web.log")):
        (directory / name).write_text("".join(lines[index * 12000 : (index + 1) * 12000]))
    (directory / "web.log.3.gz").touch()
    os.utime(directory / "web.log.3.gz", (1577836000,) * 2)  # shortly before the first line
    return lines


@pytest.mark.parametrize("has_master", [True, False])
def test_all_stored_lines_can_be_selected(masters, tmp_path, has_master):
    lines = write_night(tmp_path)
    text = HEAD + daemon("sleep 1000", "log = {T}/web.log")
    path = masters.write(text)
    if has_master:
        masters.start(text)

    def show(*arguments):
        result = logs(
            masters, *arguments, *(() if has_master else ("--instance", str(path))), "web"
        )
        assert result.returncode == 0
        return result.stdout, "web.log.3.gz" in result.stderr

    period = ("--since=2020-01-01T01:59Z", "--until=2020-01-01T02:00Z")
    assert show(*period) == ("".join(lines[11900:12100]), False)
    assert show("-n", "5", period[1]) == ("".join(lines[12095:12100]), False)
    assert show("-n", "30000") == ("".join(lines[-30000:]), False)
    assert show("--since=2019-01-01") == ("".join(lines), True)
    response = json.loads(show("-n", "99999", "--json")[0])
    assert (len(response["lines"]), response["older"]["reason"]) == (len(lines), "compressed")


def test_small_count_reaches_the_backups_of_logrotate(masters, tmp_path):
    (tmp_path / "web.log-20200101").write_text("1\n2\n")
    (tmp_path / "web.log").write_text("3\n")
    masters.start(HEAD + daemon("sleep 1000", "log = {T}/web.log"))
    assert logs(masters, "-n", "2", "web").stdout == "2\n3\n"


def test_follower_continues_where_the_stored_lines_end(masters, tmp_path):
    count = len(write_night(tmp_path))
    counter = "i=0; while :; do echo n$((i += 1)); sleep 0.01; done"
    masters.start(HEAD + daemon(counter, "log = {T}/web.log\nlog_timestamps = true"))
    path = tmp_path / "web.log"
    wait_text(path, "n2$")
    follower = masters.launch("logs", "-f", "--since=2019-01-01", "web")
    follower.wait_output(" n2$")
    latest = int(wait_until(lambda: re.findall(r" n(\d+)\n", path.read_text()))[-1])
    follower.wait_output(f" n{latest + 2}$")
    shown = [each.split()[1] for each in follower.lines if each.startswith("20")]
    assert shown[count : count + latest + 2] == [f"n{n + 1}" for n in range(latest + 2)]


@pytest.mark.slow
def test_pipe_gets_the_exact_bytes_of_a_log(masters, tmp_path):
    text = b"\rstep 1\x1b]0;title\x07\rstep 2\x1b[K\nsplit\r\n\xff last\n"
    (tmp_path / "web.log").write_bytes(text * 20000)  # more than a response can hold
    masters.start(HEAD + daemon("sleep 1000", "log = {T}/web.log"))
    command = [*Master.program, "logs", "web"]
    environment = {**os.environ, "LOWSUPER_SOCKET": socket_of(masters)}
    for copies in (1, 20000):
        shown = subprocess.check_output([*command, f"--lines={3 * copies}"], env=environment)
        assert shown == text * copies
    command += ["--follow", "--lines=3"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as follower:
        try:
            assert [follower.stdout.readline() for _ in range(3)] == BytesIO(text).readlines()
        finally:
            follower.kill()


def test_without_a_master_no_command_runs_and_lost_output_is_named(masters, tmp_path):
    text = daemon("true", "log = web.log\nreplicas = 2") + daemon("true", "log = ring", "other")
    options = "edition = 2\nenv = A=@(exec://touch {T}/ran)\nexec-asap = touch {T}/ran\n"
    path = str(masters.write(HEAD + options + text))
    (tmp_path / "web.log").write_text("kept\n")
    result = logs(masters, "--instance", path)
    assert (result.returncode, result.stdout.count("kept")) == (0, 1)
    assert "other: " in result.stderr
    assert logs(masters, "--instance", path, "other").returncode
    assert logs(masters, "--instance", path, "unknown").returncode
    assert not (tmp_path / "ran").exists()


def test_without_a_master_links_resolve_inside_the_jail(masters, tmp_path):
    root = tmp_path / "root"
    inner = root / tmp_path.relative_to("/")
    inner.mkdir(parents=True)
    (inner / "file").write_text("inside\n")
    (tmp_path / "file").write_text("outside\n")
    (root / "web.log").symlink_to(tmp_path / "file")
    (inner / "file.1").symlink_to(tmp_path / "file")
    path = masters.write(f"{HEAD}namespace = {root}\n" + daemon("true", "log = /web.log"))
    assert logs(masters, "--instance", str(path), "web").stdout == "inside\n"


@pytest.mark.parametrize(
    "line", ["env = A=@(exec://touch {T}/ran)", "env = A=$(NOT_SET)", "env = A=@(gone)", "typo = 1"]
)
def test_without_a_master_no_other_key_hides_a_log(masters, tmp_path, line):
    path = masters.write(f"{HEAD}edition = 2\n" + daemon("true", f"log = web.log\n{line}"))
    (tmp_path / "web.log").write_text("kept\n")
    result = logs(masters, "--instance", str(path), "web")
    assert (result.returncode, result.stdout) == (0, "kept\n")
    assert not (tmp_path / "ran").exists()


@needs_root
@pytest.mark.parametrize("make_link", [os.symlink, os.link])
def test_without_a_master_a_jailed_user_gains_nothing_by_a_link(masters, tmp_path, make_link):
    home = tmp_path / "root/home"
    (home / "release").mkdir(parents=True)
    (home / "current").symlink_to("release")
    for each in (home, home / "release", home / "current"):
        os.lchown(each, 1000, 1000)
    (home / "release/web.log.1").write_text("kept\n")
    text = daemon("true", "log = /home/current/web.log")
    path = str(masters.write(f"{HEAD}namespace = {home.parent}\n{text}"))
    assert logs(masters, "--instance", path, "web").stdout == "kept\n"
    secret = home.parent / "secret"
    secret.write_text("secret\n")
    make_link(secret if make_link is os.link else "/secret", home / "release/web.log")
    result = logs(masters, "--instance", path, "web")
    assert (result.returncode, result.stdout) == (1, "")


def test_without_a_master_the_volume_of_an_image_is_read(masters, tmp_path):
    volume = tmp_path / "volumes/night/.jail/var_my%5Fapp"
    volume.mkdir(parents=True)
    (volume / "web.log").write_text("kept\n")
    options = "instance = night\nimage-dir = {T}\nnamespace-image = oci:/gone\n"
    path = masters.write(HEAD + options + daemon("true", "log = /var/my_app/web.log"))
    assert logs(masters, "--instance", str(path), "web").stdout == "kept\n"


@pytest.mark.parametrize("line", ["env = A=@(-)", "env = A=@(/dev/stdin)", "ini = -"])
def test_error_without_a_master_leaves_the_input_unread(masters, line):
    path = masters.write(f"[uwsgi]\n{line}\n" + daemon("true"))
    command = ["sh", "-c", '"$@"; cat', "sh", *Master.program, "logs", "--instance", path]
    result = subprocess.run(command, input="kept", capture_output=True, text=True, check=True)
    assert result.stdout == "kept"
