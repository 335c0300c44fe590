"""Test `lowsuper check` on configurations with a jail."""

from __future__ import annotations

import subprocess

import pytest

from lowsuper.check.command import main
from tests.support.hosts.jails import make_root, own_mounts
from tests.support.masters import needs_root

pytestmark = needs_root  # anyone else is also warned that a jail requires privileges


@pytest.fixture
def check(tmp_path, monkeypatch, capfd):
    """Return a function that checks lines and strips the FILE:LINE prefix from the output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "/usr/bin:/bin")

    def _check(*lines):
        (tmp_path / "a.ini").write_text("\n".join(["[uwsgi]", *lines, ""]))
        main(["a.ini"])
        *problems, _ = capfd.readouterr().out.splitlines()
        return [line.split(" ", 1)[1] for line in problems]

    return _check


@pytest.fixture
def root(tmp_path):
    """Return a root file system."""
    return make_root(tmp_path / "root")


def test_valid_jail_has_no_problems(check, root, tmp_path):
    kept = tmp_path / "kept"
    kept.mkdir()
    (kept / "program").write_bytes(b"\x7fELF")
    (kept / "program").chmod(0o755)
    problems = check(
        f"namespace = {root}:testns",
        f"namespace-keep-mount = {kept}:/opt",
        "exec-as-root = true",
        "chdir = /tmp",
        "attach-daemon2 = cmd=sleep 9,uid=web",
        "attach-daemon = /opt/program",
    )
    # Only root can create the jail.
    assert [problem for problem in problems if "cannot switch user" not in problem] == []


@pytest.mark.parametrize("path", ["%(here)/shop.env", "{T}/shop.env"])
def test_optional_envfile_that_only_the_host_has_is_noticed(check, root, tmp_path, path):
    envfile = f"envfile = -{path.format(T=tmp_path)}"
    lines = (
        "edition = 2",
        f"namespace = {root}",
        "[daemon:web]",
        "command = /bin/sleep 9",
        envfile,
    )
    assert not [each for each in check(*lines) if "shop.env" in each]
    (tmp_path / "shop.env").touch()
    assert [each for each in check(*lines) if "shop.env" in each]


def test_mounts_below_the_root_are_noticed_unless_they_are_hidden_or_named(check, root):
    with own_mounts():
        (root / "tmp" / "a b").mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "none", root / "tmp" / "a b"], check=True)
        lines = (f"namespace = {root}", "attach-daemon = /bin/sleep 9")
        (problem,) = check(*lines)
        assert f"visible in the jail: {root}/tmp/a b" in problem
        assert "namespace-hide-mounts = true" in problem
        assert check(*lines, "namespace-hide-mounts = true") == []
        assert check(*lines, f"namespace-keep-mount = {root}/tmp") == []
        subprocess.run(["umount", root / "tmp" / "a b"], check=True)


def test_missing_root_and_keep_mounts_are_errors(check, tmp_path):
    assert check(
        f"namespace = {tmp_path}/none",
        "namespace-keep-mount = /no/such:/x",
        "namespace-keep-mount = optional:/no/such/thing",
        "attach-daemon = sleep 9",
    ) == [
        (
            f"error: namespace={tmp_path}/none: directory {tmp_path}/none does not exist; "
            "create it first"
        ),
        "error: namespace-keep-mount=/no/such:/x: /no/such does not exist; create it first",
    ]


def test_missing_path_is_a_warning_if_a_hook_may_create_it(check, tmp_path):
    (problem,) = check(
        f"namespace = {tmp_path}/none", "exec-pre-jail = true", "attach-daemon = sleep 9"
    )
    assert problem.startswith("warning: ")
    assert "/none does not exist; ignore this if a hook" in problem


def test_programs_users_and_directories_are_those_of_the_jail(check, root):
    problems = check(
        f"namespace = {root}",
        "chdir = /var",
        "exec-as-root = /usr/bin/env",
        "attach-daemon = python3 -V",
        "attach-daemon2 = cmd=sleep 9,uid=nobody",
    )
    # The hook might create the daemon's program. Warnings come first.
    wanted = ("program python3 not found", "/var does not exist", "does not exist", "unknown user")
    for problem, reason in zip(problems, wanted, strict=True):
        assert reason in problem


def test_missing_shell_is_reported_only_when_needed(check, root):
    (root / "bin" / "sh").unlink()
    lines = (f"namespace = {root}", "attach-daemon = echo a; sleep 9", "attach-daemon = sleep 9")
    (problem,) = (line for line in check(*lines) if line.startswith("error"))
    assert "requires /bin/sh, which does not exist; use a single command" in problem


def test_symlink_in_the_root_does_not_lead_to_the_host(check, root):
    (root / "bin" / "env").symlink_to("/usr/bin/env")
    (problem,) = check(f"namespace = {root}", "attach-daemon = env")
    assert "program env not found" in problem


def test_smart_daemon_in_a_jail_causes_a_warning(check, root):
    (problem,) = check(f"namespace = {root}", "smart-attach-daemon = /tmp/x.pid sleep 9")
    assert "cannot outlive the master" in problem


def test_check_validates_the_user_namespace(check, root):
    root.parent.chmod(0o700)
    lines = f"namespace = {root}", "attach-daemon2 = cmd=/bin/sleep 9,uid=web"
    assert check(*lines, "namespace-user = true") == []
    (problem,) = check(*lines, "namespace-user = 60000")
    assert "65534 belongs to a host user" in problem
    (problem,) = check(*lines, "namespace-user = 700000:1235")
    assert "ID 1235 is out of range: the jail maps only 1235 IDs" in problem
    with own_mounts():
        subprocess.run(["mount", "-t", "ramfs", "none", root / "tmp"], check=True)
        make_root(root / "tmp" / "other")
        (problem,) = check(
            f"namespace = {root}/tmp/other", "attach-daemon = /bin/sleep 9", "namespace-user = true"
        )
        subprocess.run(["umount", root / "tmp"], check=True)
        assert "idmapped mounts are unsupported" in problem


def test_operation_forbidden_to_jail_root_is_reported(check, root):
    root.chmod(0o700)
    lines = f"namespace = {root}", "namespace-user = true"
    keys = "nice=-1", "oom_score=-1", "listen=127.0.0.1:80"
    problems = check(*lines, f"attach-daemon2 = cmd=/bin/sleep 9,{','.join(keys)}")
    assert [problem.split(": ")[2].split("=")[0] for problem in problems] == [
        "nice",
        "oom_score",
    ]


def test_root_that_users_may_enter_is_a_warning(check, root):
    for path in (root, root.parent):
        path.chmod(0o755)
    lines = f"namespace = {root}", "attach-daemon = /bin/sleep 9"
    is_open = all(path.stat().st_mode & 1 for path in root.parents)
    problems = check(*lines, "namespace-user = true")
    assert ["set-user-ID" in problem for problem in problems] == [True] * is_open
    assert check(*lines) == []


def test_watched_directory_is_looked_up_in_the_jail(check, root, tmp_path):
    (root / "sources").mkdir()
    lines = (f"namespace = {root}", "[daemon:a]", "command = sleep 9")
    assert check(*lines, "watch = /sources/**") == []
    assert "does not exist yet" in check(*lines, f"watch = {tmp_path}/**")[0]


@pytest.mark.parametrize("keys", ["pidfile = /tmp/pid", "log = /state/log\nlog_maxsize = 1M"])
def test_state_directory_on_a_read_only_root_is_reported(check, root, keys):
    (root / "state").mkdir()
    options = (f"namespace = {root}", "namespace-readonly = true", "state-dir = /state")
    daemon = ("[daemon:a]", "command = sleep 9", keys)
    assert "/state is read-only" in "".join(check(*options, *daemon))
    assert "read-only" not in "".join(check(*options, "namespace-tmpfs = /state", *daemon))


def test_credential_on_a_read_only_root_is_reported(check, root):
    options = (f"namespace = {root}", "namespace-readonly = true")
    daemon = ("[daemon:a]", "command = sleep 9", "credential = key:/etc/passwd")
    assert "read-only" in "".join(check(*options, *daemon))


@pytest.mark.parametrize(
    ("directory", "advice"),
    [
        ("/run/state", "add namespace-tmpfs = /run"),
        ("/state", "create {root}/state and add namespace-tmpfs = /state"),
    ],
)
def test_advised_tmpfs_for_the_state_is_not_open_to_all_users(check, root, directory, advice):
    options = (f"namespace = {root}", "namespace-readonly = true", f"state-dir = {directory}")
    problems = check(*options, "[daemon:a]", "command = sleep 9", "log = ring")
    assert any(each.endswith(advice.format(root=root)) for each in problems)


def test_private_mounts_need_a_chroot_that_is_a_mount_point(check, root):
    lines = (f"chroot = {root}", "[daemon:a]", "command = sleep 9", "private_tmp = true")
    assert "not a mount point" in "".join(check(*lines))
    with own_mounts():
        subprocess.run(["mount", "--bind", root, root], check=True)
        problems = check(*lines)
        subprocess.run(["umount", root], check=True)
    assert "not a mount point" not in "".join(problems)


@pytest.mark.parametrize(
    ("hook", "entry", "is_unknown"),
    [
        ("exec-pre-jail = true", None, False),
        ("exec-pre-jail = true", "bin", True),
        ("exec-as-root = true", None, True),  # too late, because the files have been read
    ],
)
@pytest.mark.parametrize("user", ["uid = web", "attach-daemon2 = cmd=sleep 9,uid=web"])
def test_users_are_unchecked_only_in_an_empty_root_that_a_hook_may_build(
    check, tmp_path, hook, entry, is_unknown, user
):
    (tmp_path / "root" / (entry or "")).mkdir(parents=True)
    problems = check(f"namespace = {tmp_path}/root", hook, user, "attach-daemon = sleep 9")
    assert any("unknown user" in each for each in problems) == is_unknown, problems
