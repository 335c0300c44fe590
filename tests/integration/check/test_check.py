"""The `check` command on real files."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest

from lowsuper.check import smart
from lowsuper.check.command import main
from tests.support.masters import ROOT, needs_root

EXAMPLES = sorted((ROOT / "lowsuper" / "examples").glob("*.ini"))
LACKS = (
    "program .* not found",
    "(file|directory) .* does not exist",
    "not a directory",
    r"@\(/etc/lowsuper/legion\.secret\): No such file",
)
LACKS_USER = ("unknown user", "unknown group")
SHELL = "this command needs a shell"


@pytest.fixture
def check(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", "/usr/bin:/bin")

    def _check(text, *options):
        (tmp_path / "a.ini").write_text(text)
        status = main([*options, "a.ini"])
        return status, capfd.readouterr().out

    return _check


def test_clean_file_exits_with_0(check):
    assert check("[uwsgi]\nattach-daemon = sleep 1\n") == (
        0,
        "a: 1 daemon, no errors, no warnings\n",
    )


@pytest.mark.parametrize(
    ("option", "log", "warns"),
    [
        ("log-prefix = true", "/dev/stdout", True),
        ("log-prefix = true", "null", False),
        ("", "stdout", False),
    ],
)
def test_log_that_bypasses_the_prefix_is_named(check, option, log, warns):
    status, text = check(f"[uwsgi]\n{option}\n[daemon:a]\ncommand = sleep 1\nlog = {log}\n")
    assert (status, "a.ini:5: warning" in text) == (0, warns)


@pytest.mark.parametrize(
    ("served", "used", "warns"),
    [
        ("log", "log", False),
        ("log", "alias/log", False),
        ("log", "other", True),
        ("missing/log", "missing/log", True),
        ("dangling", "dangling", True),
    ],
)
def test_missing_receiver_is_fine_if_the_master_serves_it(check, tmp_path, served, used, warns):
    (tmp_path / "alias").symlink_to(".")
    (tmp_path / "dangling").symlink_to("journal")
    daemon = f"[daemon:a]\ncommand = sleep 1\nlog = syslog:./{used}\n"
    status, text = check(f"[lowsuper]\nedition = 2\nsyslog-socket = {served}\n{daemon}")
    assert (status, "a.ini:6: warning" in text) == (0, warns)


def test_warnings_alone_exit_with_0(check):
    status, text = check("[uwsgi]\nprocesses = 4\nattach-daemon = sleep 1\n")
    assert status == 0
    assert "server options: processes" in text


def test_configuration_without_daemons_is_an_error(check):
    status, text = check("[uwsgi]\nprocesses = 4\n")
    assert status == 78
    assert "a.ini: error: no daemons defined; add attach-daemon" in text.splitlines()[-2]


@pytest.mark.parametrize(
    ("valor", "hook", "expected"),
    [(0, "", 0), (90, "legion-lord = jobs cmd:true", 0), (90, "", 78)],
    ids=["arbiter", "hook", "idle-lord"],
)
def test_node_that_serves_its_legion_needs_no_daemon(check, valor, hook, expected):
    pytest.importorskip("cryptography")
    status, text = check(
        "[lowsuper]\nedition = 2\n"
        f"legion = jobs 127.0.0.3:9191 {valor} aes-256-gcm:a-long-enough-test-secret\n"
        f"legion-node = jobs 127.0.0.1:9191\nlegion-quorum = jobs 2\n{hook}\n"
    )
    assert (status, "no daemons defined" in text) == (expected, bool(expected))


def test_all_errors_are_reported_in_line_order_with_exit_status_78(check):
    status, text = check(
        "[uwsgi]\nlogto = /nope/x\numask = 9\nattach-daemon = /nope/y\nattach-daemon2 = cmd=x,b=1\n"
    )
    assert status == 78
    assert [line.split(" ")[0] for line in text.splitlines()] == [
        "a.ini:2:", "a.ini:3:", "a.ini:4:", "a.ini:5:", "a.ini:5:", "a:",
    ]  # fmt: skip
    assert text.endswith("a: 2 daemons, 5 errors, no warnings\n")


def test_json_is_one_object(check):
    status, text = check("[uwsgi]\numask = 9\n", "--json")
    assert status == 78
    assert (
        json.loads(text)["problems"][0]["reason"]
        == "invalid mode; expected an octal number such as 022"
    )


def test_commands_run_only_with_exec(check, tmp_path):
    text = f"[uwsgi]\nattach-daemon = sleep @(exec://echo 1; touch {tmp_path}/mark)\n"
    status, shown = check(text)
    assert status == 0
    assert "use --exec" in shown
    assert not os.path.exists(tmp_path / "mark")
    assert check(text, "--exec") == (0, "a: 1 daemon, no errors, no warnings\n")
    assert os.path.exists(tmp_path / "mark")


def test_strict(check):
    assert check("[uwsgi]\nfoo = 1\nattach-daemon = sleep 1\n", "--strict")[0] == 78


def test_missing_file_exits_with_78(capfd):
    assert main(["/nope.ini"]) == 78
    assert "command line: error: /nope.ini: No such file or directory" in capfd.readouterr().out


def test_nothing_to_check_is_a_usage_error(capfd):
    assert main([]) == 125
    assert "Usage" in capfd.readouterr().err
    assert main(["--help"]) == 0


@pytest.mark.slow_matrix
@needs_root
@pytest.mark.parametrize("path", EXAMPLES, ids=lambda path: path.name)
def test_example_is_valid_apart_from_missing_host_prerequisites(path, capfd):
    main(["--json", str(path)])
    report = json.loads(capfd.readouterr().out)
    assert report["daemons"]
    assert [
        problem
        for problem in report["problems"]
        if not re.match("|".join((*LACKS, *LACKS_USER, SHELL)), problem["reason"])
    ] == []


def test_pidfile_of_the_dhcp_client_is_left_to_the_boot(check, monkeypatch):
    checked = []
    monkeypatch.setattr(smart, "check_pidfile", lambda _, daemon, *__: checked.append(daemon.name))
    own = "[daemon:own]\ncommand = sleep 1\npidfile = /run/lowsuper/own.pid\n"
    check(f"[machine]\nlink = eth0,dhcp\n{own}")
    assert checked == ["own"]


def test_pidfiles_of_smart_daemons(check, tmp_path):
    tmp_path.chmod(0o755)
    (tmp_path / "open").mkdir()
    (tmp_path / "open").chmod(0o777)
    state = f"state-dir = {tmp_path}/state\n"
    lines = (
        f"smart-attach-daemon = {tmp_path} sleep 1",
        "smart-attach-daemon2 = /usr/bin/env sleep 1",
        "smart-attach-daemon2 = nope/a.pid sleep 1",
        "smart-attach-daemon2 = open/b.pid sleep 1",
        "smart-attach-daemon2 = c.pid cd / && sleep 1",
        "smart-attach-daemon = d.pid sleep 1",
    )
    status, text = check(f"[uwsgi]\nchdir = {tmp_path}\n{state}" + "\n".join(lines))
    assert status == 78
    shown = text.splitlines()
    assert [line.partition(": ")[0] for line in shown[:-1]] == [
        "a.ini:7", "a.ini:8", "a.ini:4", "a.ini:5", "a.ini:6",
    ]  # fmt: skip
    for line, said in zip(
        shown,
        (
            f"warning: sleep-4: pidfile=open/b.pid: any user can write to {tmp_path}/open and",
            "warning: sleep-5: command=cd / && sleep 1: this command needs a shell",
            f"sleep: pidfile={tmp_path}: path is a directory; specify a file",
            "pidfile=/usr/bin/env: path is a program, not a pidfile",
            f"pidfile=nope/a.pid: directory {tmp_path}/nope does not exist",
            "a: 6 daemons, 3 errors, 2 warnings",
        ),
        strict=True,
    ):
        assert said in line
    assert not os.path.exists(tmp_path / "state")


def test_missing_terminal_is_a_warning(check):
    status, text = check("[daemon:console]\ncommand = sleep 1\ntty = ttyNONE9\n")
    assert status == 0
    assert "a.ini:3: warning: console: tty=/dev/ttyNONE9: file /dev/ttyNONE9 does not" in text


def test_machine_section_is_checked(check):
    status, text = check("[machine]\nwatchdog = soon\n[daemon:web]\ncommand = sleep 1\n")
    assert status == 78
    assert "a.ini:2: error: watchdog=soon: invalid duration" in text


@needs_root
@pytest.mark.parametrize("state", ["ro", "ro/new"])
def test_state_directory_that_is_read_only_names_both_directories(tmp_path, state):
    (tmp_path / "ro").mkdir()
    lines = f"state-dir = {tmp_path}/{state}\nsmart-attach-daemon2 = /run/x.pid sleep 1\n"
    (tmp_path / "a.ini").write_text(f"[uwsgi]\n{lines}")
    script = (
        f"mount -t tmpfs -o ro,mode=700 none {tmp_path}/ro && exec {sys.executable} -m lowsuper"
    )
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", f"{script} check {tmp_path}/a.ini"],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 78
    assert "read-only" in done.stdout
    assert "state-dir and runtime-dir" in done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "option"),
    [
        ("cryptography", "legion = web 127.0.0.1:4001 9 aes-256-gcm:hush"),
        ("etcd3gw", "legion-etcd = web http://127.0.0.1:2379"),
    ],
)
def test_legion_without_its_package_is_an_error(tmp_path, package, option):
    (tmp_path / "a.ini").write_text(f"[uwsgi]\n{option}\nlegion-attach-daemon = web sleep 1\n")
    program = "import sys; sys.modules[sys.argv[1]] = None; from lowsuper.check.command import main"
    command = [sys.executable, "-c", f"{program}; sys.exit(main(['a.ini']))"]
    for name, status in ((package, 78), ("nothing", 0)):
        done = subprocess.run(
            [*command, name], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert done.returncode == status, done.stderr
        assert (f"the Python package {package}" in done.stdout) == (status == 78)
        assert "hush" not in done.stdout


def test_file_for_another_host_causes_warnings(check):
    text = "[machine]\nhostname = x\n[lowsuper]\nlogto = /nope/x\n[daemon:a]\ncommand = /nope/y\n"
    status, shown = check(text)
    assert status == 0
    assert shown.endswith("a: 1 daemon, no errors, 2 warnings\n")
    assert shown.count(" on the system that boots this configuration\n") == 2
    status, shown = check(text.partition("[lowsuper]\n")[2].join(("[lowsuper]\n", "")))
    assert status == 78


def test_unicode_space_in_copied_text_is_reported(check):
    shown = check("[daemon:a]\ncommand = sleep\xa01\n")[1]
    assert "; replace the no-break space (U+00A0) with an ordinary space\n" in shown


@pytest.mark.parametrize(
    ("line", "status", "is_reported"),
    [
        ("pre_start = /nonexistent", 78, True),
        ("pre_start = +/nonexistent", 78, True),
        ("pre_start = -/nonexistent", 0, False),
        ("pre_start = sleep 1", 0, False),
        ("reload_command = kill -HUP $MAINPID", 0, False),
        ("reload_command = /nonexistent", 0, True),
        ("stop_command = /nonexistent", 0, True),
        ("post_stop = /nonexistent", 0, True),
        ("on_failure = /nonexistent", 0, True),
    ],
)
def test_programs_of_lifecycle_commands_are_checked(check, line, status, is_reported):
    result, text = check(f"[daemon:a]\ncommand = sleep 1\n{line}\n")
    assert (result, "a.ini:3:" in text) == (status, is_reported)


@pytest.mark.parametrize(
    ("command", "warns"),
    [
        ("PORT=$((PORT + 100)); exec sleep $PORT", False),
        ("cd / && A=1 exec sleep 1 2>&1", False),
        ("cd /; exec sleep 1 | cat", True),
        ("cd /; exec sleep 1 &", True),
        ("sleep 1; exec >/dev/null", True),
        ("sleep 1; exit $?", False),
        ("sleep 1 | cat; exit $?", True),
        ("sleep 1 & sleep 2; exit $?", True),
    ],
)
def test_compound_command_warns_only_if_the_shell_remains(check, command, warns):
    assert ("a.ini:2:" in check(f"[daemon:a]\ncommand = {command}\n")[1]) == warns


def test_nothing_is_checked_beyond_the_option_limit(check):
    status, text = check(
        "[uwsgi]\nattach-daemon = /nonexistent\nfor-times = 100000\nenv = A=1\nendfor =\n"
    )
    assert (status, re.findall(r"a\.ini:(\d+):", text)) == (78, ["4"])


@needs_root
@pytest.mark.parametrize("owned", ["keys", "keys/env"])
def test_envfile_of_a_privileged_command_must_be_protected(check, tmp_path, owned):
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/env").write_text("A=b\n")
    text = f"[daemon:a]\ncommand = sleep 1\nuid = 4321\ngid = 4321\nenvfile = {tmp_path}/keys/env\n"
    assert check(f"{text}pre_start = +sleep 0\n")[0] == 0
    os.chown(tmp_path / owned, 4321, 4321)
    assert check(text)[0] == 0
    assert check(f"{text}pre_start = +sleep 0\n")[0] == 78


@needs_root
@pytest.mark.parametrize(
    "key",
    [
        "touch-reload = ",
        "attach-daemon2 = cmd=sleep 9,touch=",
        "attach-daemon2 = cmd=sleep 9,watch=",
    ],
)
def test_refused_link_in_a_watched_path_is_reported(check, tmp_path, key):
    (tmp_path / "private").mkdir(0o700)
    (tmp_path / "link").symlink_to("private")
    os.lchown(tmp_path / "link", 4321, 4321)
    status, text = check(f"[lowsuper]\n{key}{tmp_path}/link/file\nattach-daemon = sleep 1\n")
    assert status == 0, text
    assert "symbolic link" in text


def test_missing_program_does_not_reveal_the_daemons_path(check):
    status, output = check("[daemon:a]\ncommand = sleep 1\nenv = PATH=/hunter2\n")
    assert status == 78, output
    assert "not found" in output
    assert "hunter2" not in output


@pytest.mark.parametrize("edition", [1, 2])
@pytest.mark.parametrize("section", ["", "[daemon:a]"])
@pytest.mark.parametrize(
    ("value", "warns"),
    [
        ("~/bin", True),
        ("/bin:~me/bin", True),
        ("~", True),
        ("'~/x'", False),
        ("~1.2/~/", False),
        ("backup@host:~/dumps", False),
    ],
)
def test_tilde_in_env_is_named(check, edition, section, value, warns):
    head = f"[lowsuper]\nedition = {edition}\n{section}"
    status, text = check(f"{head}\nenv = X={value}\n[daemon:a]\ncommand = sleep 1\n")
    assert (status, text.count("HOME")) == (0, warns)


@pytest.mark.parametrize(
    ("command", "warns"),
    [
        ("cd / && sleep 1", True),
        ("sleep 1 | cat", True),
        ("sh -c 'cd / && sleep 1'", True),
        ("cd / && exec sleep 1", False),
        ("sh -c 'cd / && exec sleep 1'", False),
        ("A=1 sleep $A", False),
    ],
)
def test_listen_under_a_shell_needs_exec(check, command, warns):
    status, text = check(f"[lowsuper]\n[daemon:a]\ncommand = {command}\nlisten = @a\n")
    assert (status, text.count("warning:"), "exec" in text) == (0, warns, warns)


@pytest.mark.parametrize(
    ("command", "is_pipeline"),
    [
        ("sleep 9 2>&1 | tee -a out >/dev/null", True),
        ("cd /; tail -f in | sleep 9;", True),
        ("sleep 9 || sleep 8", False),
        ("grep -E 'a|b' in", False),
        ("echo a | cat && sleep 9", False),
        ("echo a | cat; exec sleep 9", False),
        ("sleep $(echo 9 | cat)", False),
        ("echo a | cat\ntype = oneshot", False),
    ],
)
def test_server_in_a_pipeline_is_explained(check, command, is_pipeline):
    status, text = check(f"[daemon:a]\ncommand = {command}\n")
    assert status == 0
    assert ("broken pipe" in text) == is_pipeline


DAEMON = "uwsgi: {attach-daemon: sleep 1}\n"
FILES = {
    "empty-lists.yaml": DAEMON + "x: &a\n" + "  a: []\n" * 600 + "y: *a\n" * 600,
    "section-names.yaml": DAEMON + f"x: &a {'x' * 100_000}\n" + "*a : {}\n" * 400,
    "keys.yaml": DAEMON + f"x: &a {'x' * 100_000}\ny:\n" + "  *a : 1\n" * 400,
    "replicas.ini": "[daemon:a]\ncommand = sleep 1\nreplicas = 1000\n" + "env = A=1\n" * 100,
}


@pytest.mark.parametrize("name", FILES)
def test_expansion_is_refused(tmp_path, name):
    """Small files that expand to a large configuration are refused."""
    (tmp_path / name).write_text(FILES[name])
    assert main([str(tmp_path / name)]) == 78


@pytest.mark.skipif(not os.path.exists("/usr/share/zoneinfo/UTC"), reason="needs tzdata")
def test_zone_is_found_in_the_masters_tzdir(check, tmp_path):
    shutil.copy("/usr/share/zoneinfo/UTC", tmp_path / "Site")
    job = "[daemon:a]\ncommand = true\nat = @daily\ntimezone = Site\n"
    assert check(f"[lowsuper]\nedition = 2\nenv = TZDIR={tmp_path}\n{job}")[0] == 0
