"""Reading configuration from real files, FIFOs and commands."""

import os
import threading
from functools import partial

import pytest

from lowsuper.check.file_tree import acting_as
from lowsuper.config.read import files, streams
from lowsuper.config.read.files import load_config
from lowsuper.config.read.requests import CheckPath, ListGlob, ReadDirectory, RequestFailure
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.spec.model import MasterSpec
from lowsuper.process.plan import UserIdentity


@pytest.fixture
def write(tmp_path):
    def _write(data, name="main.ini"):
        path = tmp_path / name
        path.write_bytes(data if isinstance(data, bytes) else data.encode())
        return str(path)

    return _write


def refuse(*arguments, environ=None):
    with pytest.raises(ConfigError) as caught:
        load_config(arguments, environ or {})
    return [each.reason for each in caught.value.problems if each.is_error]


def test_files_are_absolute_and_in_the_order_of_reading(write, tmp_path, monkeypatch):
    write("[uwsgi]\ninclude = b.ini\nchdir = %d\n", "a.ini")
    write("[uwsgi]\n", "b.ini")
    monkeypatch.chdir(tmp_path)
    spec = load_config(["a.ini"], {})
    assert spec.files == (f"{tmp_path}/a.ini", f"{tmp_path}/b.ini")
    assert spec.chdir == f"{tmp_path}/"


def test_symlink_is_identified_by_its_own_path(write, tmp_path):
    write("[uwsgi]\nchdir = /%n\n", "real.ini")
    os.symlink("real.ini", tmp_path / "link.ini")
    assert load_config([f"{tmp_path}/link.ini"], {}).chdir == "/link"


def test_missing_file_is_refused(tmp_path):
    assert refuse(f"{tmp_path}/nope.ini") == ["No such file or directory"]


def test_directory_is_refused(tmp_path):
    assert refuse(str(tmp_path)) == ["must be a file, not a directory"]


def test_nul_byte_is_refused_with_its_line(write):
    assert refuse(write(b"[uwsgi]\nchdir = a\0b\n")) == ["not a text file: NUL byte in line 2"]


def test_utf_16_is_refused_with_the_name_of_the_encoding(write):
    path = write("[uwsgi]\nmaster = true\n".encode("utf-16"))
    assert refuse(path) == ["unsupported encoding UTF-16; save the file as UTF-8"]


def test_nul_byte_in_a_name_is_refused():
    assert refuse("--ini", "a\0b") == ["path must not contain a NUL byte"]


def test_line_of_ten_megabytes_is_refused(write):
    assert refuse(write(b"[uwsgi]\nchdir = " + b"x" * 10_000_000)) == ["file is larger than 4 MiB"]


def test_line_of_two_megabytes_is_refused_with_its_number(write):
    assert refuse(write(b"[uwsgi]\nchdir = " + b"x" * 2_000_000)) == ["line 2 is longer than 1 MiB"]


def test_unreadable_file_is_refused(write, not_root):
    path = write("[uwsgi]\n")
    os.chmod(path, 0)
    not_root()
    assert refuse(path) == ["Permission denied"]


def test_non_utf8_bytes_are_passed_through(write):
    spec = load_config([write(b"[uwsgi]\nenv = A=\xff\xe9\n")], {})
    assert os.fsencode(spec.env[0].value) == b"\xff\xe9"


def test_fifo_without_a_writer_times_out(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "TIMEOUT", 0.1)
    path = tmp_path / "fifo.ini"
    os.mkfifo(path)
    assert "read timed out" in refuse(str(path))[0]


def test_fifo_that_is_never_closed_times_out(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "TIMEOUT", 0.1)
    path = str(tmp_path / "fifo.ini")
    os.mkfifo(path)
    held_fd = os.open(path, os.O_RDWR)
    try:
        assert "read timed out" in refuse(path)[0]
    finally:
        os.close(held_fd)


def test_fifo_is_read_to_its_end():
    read_fd, write_fd = os.pipe()

    def feed():
        os.write(write_fd, b"[uwsgi]\nchdir = /srv\n")
        os.close(write_fd)

    thread = threading.Thread(target=feed)
    thread.start()
    try:
        assert load_config([f"/dev/fd/{read_fd}"], {}).chdir == "/srv"
    finally:
        thread.join()
        os.close(read_fd)


def test_command_output(write):
    path = write("[uwsgi]\nchdir = @(exec://printf '%%s\\n' /$A)\n")
    environ = {"A": "srv", "PATH": os.environ["PATH"]}
    assert load_config([path], environ).chdir == "/srv"


def test_command_that_must_not_run_is_unknown(write, tmp_path):
    mark = tmp_path / "mark"
    path = write(f"[uwsgi]\nchdir = @(exec://touch {mark})\n")
    spec = load_config([path], dict(os.environ), runs_commands=False)
    assert spec.chdir is None
    assert "use --exec" in spec.notices[0].advice
    assert not mark.exists()


def test_command_that_fails_is_refused(write):
    path = write("[uwsgi]\nchdir = @(exec://exit 3)\n")
    assert refuse(path, environ=dict(os.environ)) == [
        "@(exec://exit 3): command exited with status 3"
    ]


@pytest.mark.parametrize("command", ["yes", "head -c 5000000 /dev/zero; exec sleep 600"])
def test_too_much_output_is_no_timeout(write, command):
    (reason,) = refuse(write(f"[uwsgi]\nchdir = @(exec://{command})\n"), environ=dict(os.environ))
    assert "output is larger than 4 MiB" in reason


def test_hung_command_is_killed(write, tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "TIMEOUT", 3.0)  # the shell must write its PID first
    note = tmp_path / "pid"
    path = write(f"[uwsgi]\nchdir = @(exec://echo $$ > {note}; exec sleep 600)\n")
    (reason,) = refuse(path, environ=dict(os.environ))
    assert "timed out" in reason
    with pytest.raises(ProcessLookupError):
        os.kill(int(note.read_text()), 0)


def test_envdir(tmp_path, write):
    directory = tmp_path / "env"
    directory.mkdir()
    for name, data in (("A", b"x y \n"), ("B", b""), ("C", b"1\0002"), (".hidden", b"x")):
        (directory / name).write_bytes(data)
    (directory / "sub").mkdir()
    spec = load_config([write(f"[uwsgi]\nenvdir = {directory}\n")], {})
    assert [(each.name, each.value) for each in spec.env] == [
        ("A", "x y"),
        ("B", None),
        ("C", "1\n2"),
    ]


def test_glob_marks_directories(tmp_path, write):
    (tmp_path / "x1").mkdir()
    (tmp_path / "x2").write_text("")
    text = f"[uwsgi]\nfor-glob = {tmp_path}/x*\ntouch-reload = %(_)\nendfor\n"
    spec = load_config([write(text)], {})
    assert spec.touch_reload == (f"{tmp_path}/x1/", f"{tmp_path}/x2")


def test_glob_of_edition_2_keeps_an_existing_path_that_looks_like_a_pattern(tmp_path, write):
    (tmp_path / "site [old]").mkdir()
    (included := tmp_path / "site [old]/a.ini").write_text("[lowsuper]\n")
    text = f"[lowsuper]\nedition = 2\nfor-glob = {included}\ninclude = %(_)\nendfor\n"
    assert len(load_config([write(text)], {}).files) == 2


@pytest.mark.parametrize("pattern", ["*.none", "missing/*.ini", "main.ini/*", "*/*.ini"])
def test_glob_of_edition_2_may_match_nothing(write, pattern):
    text = f"[lowsuper]\nedition = 2\nfor-glob = {pattern}\ninclude = %(_)\nendfor\n"
    assert len(load_config([write(text)], {}).files) == 1


@pytest.mark.parametrize(
    ("pattern", "former_match", "is_error"),
    [
        ("conf.d/*.ini", "", True),
        ("conf.d/a/*.ini", "", True),
        ("*.d/b.ini", "", False),
        ("*.d/a.ini", "conf.d/a.ini", True),
        ("*/*/", "conf.d/a/", True),
        ("*.d/a.ini", "removed.d/a.ini", False),
        ("*.d/a.ini", "conf.d/of-another-pattern", False),
    ],
)
def test_glob_with_an_unreadable_directory(tmp_path, monkeypatch, pattern, former_match, is_error):
    (tmp_path / "conf.d").mkdir(mode=0)
    (tmp_path / "open.d").mkdir()
    (tmp_path / "open.d/a.ini").touch()
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    executor = files.RequestExecutor({}, running=MasterSpec("test", glob_matches=(former_match,)))
    executor.execute(ListGlob("*"))  # imports glob
    with acting_as(None if os.geteuid() else UserIdentity(65534, 65534, ())):
        response = executor.execute(ListGlob(pattern, may_be_empty=True))
    (tmp_path / "conf.d").rmdir()
    assert isinstance(response, RequestFailure) == is_error


@pytest.mark.parametrize("test", ["if-exists", "if-file"])
def test_condition_keeps_its_result_without_permission(write, tmp_path, monkeypatch, test):
    (tmp_path / "private").mkdir()
    write("", "private/key")
    lines = [f"{test} = private/{name}\nenv = {name}=1\nendif =\n" for name in ("key", "missing")]
    os.chmod(write("[uwsgi]\nuid = nobody\n" + "".join(lines)), 0o644)
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    running = load_config(["main.ini"], {})
    (tmp_path / "private").chmod(0)
    executor = files.RequestExecutor({}, running=running)
    kind = test.removeprefix("if-")
    # access(2) uses the real user, which `acting_as` does not change.
    monkeypatch.setattr(os, "access", partial(os.access, effective_ids=True))
    with acting_as(None if os.geteuid() else UserIdentity(65534, 65534, ())):
        results = [executor.execute(CheckPath(f"private/{x}", kind)) for x in ("key", "missing")]
    (tmp_path / "private").chmod(0o755)
    assert results == [True, False]
    (tmp_path / "private/key").unlink()
    assert load_config(["main.ini"], {}, running=running).env == ()


def test_master_that_keeps_its_privileges_saves_no_path_test(write):
    """The previous release refuses a state with this field."""
    path = write("[uwsgi]\nif-dir = /\nenv = A=1\nendif =\n")
    assert load_config([path], {}).passed_tests == ()


@pytest.mark.parametrize(
    ("own", "limit", "lowest"),
    [(10, 0, 10), (10, 15, 5), (10, files.resource.RLIM_INFINITY, 0), (-10, 0, 0)],
)
def test_prio_that_cannot_be_set_is_ignored(write, monkeypatch, own, limit, lowest):
    monkeypatch.setattr(files.resource, "getrlimit", lambda _: (limit, limit))
    monkeypatch.setattr(os, "getpriority", lambda *_: own)
    for prio, expected in ((lowest - 1, None), (lowest, lowest), (15, 15)):
        path = write(f"[uwsgi]\nuid = nobody\nprio = {prio}\n")
        assert load_config([path], {}).nice == expected


def test_envdir_loses_no_variable_for_lack_of_permission(write, tmp_path, monkeypatch):
    (tmp_path / "env").mkdir()
    write("secret", "env/KEY")
    tmp_path.chmod(0o755)
    monkeypatch.chdir(tmp_path)
    running = load_config(["--envdir", "env", "--uid", "nobody"], {})
    (tmp_path / "env").chmod(0o444)
    with acting_as(None if os.geteuid() else UserIdentity(65534, 65534, ())):
        response = files.RequestExecutor({}, running=running).execute(ReadDirectory("env"))
    (tmp_path / "env").chmod(0o755)
    assert isinstance(response, RequestFailure)
    assert "KEY" in response.reason


def test_check_facts(write):
    text = "[uwsgi]\nprocname-prefix = %h|%u|%U|%g|%G|%k|%v|%i|\n"
    path = write(text)
    values = load_config([path], {}).procname_prefix.split("|")
    assert values[0] == os.uname().nodename
    assert values[1] == str(os.getuid())
    assert values[3] == str(os.getgid())
    assert values[6:8] == [os.getcwd(), str(os.stat(path).st_ino)]


def test_changed_file_is_read_again(write):
    path = write("[uwsgi]\nif-reload =\nchdir = /again\nendif\n")
    assert load_config([path], {}, is_reload=True).chdir == "/again"
    assert load_config([path], {}).chdir is None


def test_daemons_follow_a_chdir_symlink_unless_their_pidfile_is_relative(write, tmp_path):
    (tmp_path / "one").mkdir()
    (tmp_path / "now").symlink_to("one")
    lines = "attach-daemon = x\nsmart-attach-daemon = a.pid y\nsmart-attach-daemon = /a.pid z\n"
    text = f"[uwsgi]\nchdir = {tmp_path}/%s\n{lines}[daemon:own]\ncommand = x\nchdir = /\n"
    followed = load_config([write(text % "now")], {})
    link = f"{tmp_path}/now"
    assert [each.chdir for each in followed.daemons] == [link, None, link, "/"]
    plain = load_config([write(text % "one")], {})
    assert [each.chdir for each in plain.daemons] == [None, None, None, "/"]
