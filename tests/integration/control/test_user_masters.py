"""How a user without root finds their own master, and what they are told of root's."""

from __future__ import annotations

from tests.support.guides import Step
from tests.support.live.bash_masters import SLEEP, start_master
from tests.support.masters import needs_root

pytestmark = needs_root

USER = "setpriv --reuid=54321 --regid=54321 --clear-groups env -i PATH=$PATH"


def test_user_finds_the_master_of_a_login_without_its_environment(bash):
    bash.run("install -d -m 700 /run/user/0; install -d -m 700 -o 54321 /run/user/54321 /run/home")
    start_master(bash, SLEEP, f"{USER} XDG_RUNTIME_DIR=/run/user/54321")
    for variable in ("", "XDG_RUNTIME_DIR=/run/user/0"):
        command = f"{USER} HOME=/run/home {variable} lowsuper"
        bash.check(Step(f"{command} list", "a"))
        assert bash.run(f"{command} app.ini")[0] == 125


def test_user_who_forgot_sudo_is_told_so(bash):
    start_master(bash, SLEEP)
    for target in ("", "-n app", "-n app.ini"):
        status, output = bash.run(f"{USER} lowsuper status {target}")
        assert status == 4, output
        assert "sudo" in output


def test_reexec_of_all_masters_skips_one_of_root_that_denies_it(bash):
    start_master(bash, f"control-allow = 54321 read\n{SLEEP}")
    bash.run("install -d -m 700 -o 54321 /run/user/54321; rm log")
    assert bash.run(f"{USER} lowsuper reexec --all")[0] == 1
    start_master(bash, f"instance = own\n{SLEEP}", f"{USER} XDG_RUNTIME_DIR=/run/user/54321")
    bash.check(Step(f"{USER} lowsuper reexec --all", "own: ..."))


def test_tmp_without_the_sticky_bit_is_avoided(bash):
    bash.run(
        "mount -t tmpfs tmpfs /dev/shm; mount -t tmpfs -o mode=777 tmpfs /tmp\n"
        "mkdir -p $PWD && mount -c --bind . $PWD"
    )
    start_master(bash, f"{SLEEP}pidfile = /dev/shm/a.pid\ndaemonize = true\n", USER)
    bash.check(Step(f"{USER} lowsuper is-active a && find /tmp -user 54321", "running"))
