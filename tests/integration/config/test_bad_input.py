"""Invalid input is reported in one line with file, line, key, value, reason and advice.

At startup lowsuper exits with status 78. On reload the running daemons are unaffected.
"""

import os
import random
import re
import signal

import pytest

from tests.support.effort import slow_except
from tests.support.events import RELOAD_REFUSED
from tests.support.live.unprivileged import unprivileged
from tests.support.masters import IS_ROOT, Masters, is_alive, need

FINE = "attach-daemon2 = cmd=sleep 1000,name=fine\n"

BAD = {
    "unknown key of a daemon": (
        "attach-daemon2 = cmd=sleep 9,name=bad,pidflie=/x\n",
        r"test\.ini:3: error: bad: pidflie: unknown daemon key; did you mean pidfile\?",
    ),
    "unknown legion": (
        "attach-daemon2 = cmd=sleep 9,name=bad,legion=x\n",
        r"test\.ini:3: error: bad: .*: unknown legion x",
    ),
    "unknown user": (
        "attach-daemon2 = cmd=sleep 9,name=bad,uid=www-dat\n",
        r"test\.ini:3: error: bad: uid=www-dat: unknown user; did you mean",
    ),
    "unknown group": (
        "attach-daemon2 = cmd=sleep 9,name=bad,gid=no-such-group\n",
        r"test\.ini:3: error: bad: gid=no-such-group: unknown group",
    ),
    "unknown user of the master": (
        "uid = nobdy\n" + FINE.replace("fine", "bad"),
        r"test\.ini:3: error: uid=nobdy: unknown user; did you mean nobody\?",
    ),
    "no such signal": (
        "attach-daemon2 = cmd=sleep 9,name=bad,stopsignal=SIGKIL\n",
        r"test\.ini:3: error: bad: stopsignal=SIGKIL: unknown signal; did you mean KILL\?",
    ),
    "signal out of range": (
        "attach-daemon2 = cmd=sleep 9,name=bad,stopsignal=65\n",
        r"test\.ini:3: error: bad: stopsignal=65: invalid signal number; expected 1 to 64",
    ),
    "missing chdir of the master": (
        "chdir = /no/such/directory\n",
        r"test\.ini:3: error: chdir=/no/such/directory: .*No such file.*; create .* first",
    ),
    "neither true nor false": (
        "attach-daemon2 = cmd=sleep 9,name=bad,control=perhaps\n",
        r"test\.ini:3: error: bad: control=perhaps: invalid boolean",
    ),
    "no length of time": (
        "reload-mercy = soon\n",
        r"test\.ini:3: error: reload-mercy=soon: invalid duration",
    ),
    "no command": (
        "attach-daemon2 = name=bad\n",
        r"test\.ini:3: error: .*missing command; add comm",
    ),
    "quote without an end": (
        "attach-daemon = sh -c 'echo\n",
        r"test\.ini:3: error: .*attach-daemon=sh -c 'echo: unterminated single quote",
    ),
    "two of a name": (
        FINE,
        r"test\.ini:3: error: .*fine: duplicate daemon name; .*test\.ini:2",
    ),
    "missing file": (
        "ini = /no/such/file.ini\n",
        r"test\.ini:3: error: .*ini=/no/such/file\.ini: .*No su",
    ),
    "directory instead of a file": ("include = {T}\n", r"test\.ini:3: error: .*not a directory"),
    "include loop": ("include = {T}/test.ini\n", r"test\.ini:3: error: include=.*include cycle"),
    "unterminated for": (
        "for = a b\nfoo = %(_)\n",
        r"test\.ini:3: error: for: .*(end|endfor)",
    ),
    "unterminated if": ("if-env = PATH\nfoo = bar\n", r"test\.ini:3: error: if-env=PATH: .*endif"),
    "option that would change what runs": (
        "resolve = db=localhost\n",
        r"test\.ini:3: error: resolve: unsupported option; write the address into",
    ),
    "smart daemon without a command": (
        "smart-attach-daemon = {T}/x.pid\n",
        r"test\.ini:3: error: smart-attach-daemon=.*missing command after the pidfile",
    ),
    "smart daemon without a pidfile": (
        "smart-attach-daemon2 = celery flower\n",
        r"test\.ini:3: error: smart-attach-daemon2=.*celery does not look like a pidfile",
    ),
    "garbled patience": (
        "smart-attach-daemon = {T}/x.pid,soon sleep 9\n",
        r"test\.ini:3: error: smart-attach-daemon=.*invalid FREQ",
    ),
    "no patience": (
        "attach-daemon2 = cmd=sleep 9,name=bad,pidfile={T}/x.pid,freq=0\n",
        r"test\.ini:3: error: bad: freq=0: must be greater than 0",
    ),
    "the master's own pidfile": (
        "safe-pidfile = {T}/x.pid\nattach-daemon2 = cmd=sleep 9,name=bad,pidfile={T}//x.pid\n",
        r"test\.ini:4: error: bad: pidfile=.*: already used as the master's safe-pidfile; use a",
    ),
    "two with one pidfile": (
        "smart-attach-daemon = {T}/x.pid sleep 8\nsmart-attach-daemon2 = {T}/./x.pid sleep 9\n",
        r"test\.ini:4: error: sleep-2: .*as the pidfile of sleep \(.*test\.ini:3\); use a",
    ),
    "relative state-dir": (
        "state-dir = state\n",
        r"test\.ini:3: error: state-dir=state: must be an absolute path",
    ),
    "octal": ("umask = 9\n", r"test\.ini:3: error: umask=9: invalid mode"),
    "domain_type": (
        "kill-domain = magic\n",
        r"test\.ini:3: error: kill-domain=magic: must be one of auto, cgroup,",
    ),
    "NUL byte": ("foo = \0\n", r"test\.ini.*NUL byte in line 3"),
    "strict": (
        "strict = true\nunknwon-option = 1\n",
        r"test\.ini:4: error: unknwon-option: .*",
    ),
}

STAGES = (  # one error from each stage of loading a configuration
    "NUL byte",
    "missing file",
    "unterminated for",
    "unknown key of a daemon",
    "unknown user",
    "unknown user of the master",
    "two with one pidfile",
    "missing chdir of the master",
)
each_stage = pytest.mark.parametrize("row", slow_except(BAD, *STAGES))


def is_one_line(master, pattern):
    return sum(bool(re.search(pattern, line)) for line in master.lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize("row", BAD)
def test_bad_input_at_the_start_exits_with_78_and_one_line(masters: Masters, row):
    text, pattern = BAD[row]
    master = masters.begin("[uwsgi]\n" + FINE + text)
    assert master.wait() == 78, master.text
    assert is_one_line(master, "lowsuper: .*" + pattern), master.text
    master.expect_silence("Traceback|started")


@pytest.mark.slow_matrix
@each_stage
def test_bad_input_at_a_reload_leaves_the_daemons_alone(masters, row):
    text, pattern = BAD[row]
    master = masters.start("[uwsgi]\n" + FINE)
    pid = master.pid_of("fine")
    masters.write("[uwsgi]\n" + FINE + text)
    master.signal(signal.SIGHUP)
    master.wait_line(RELOAD_REFUSED)
    assert is_one_line(master, "lowsuper: .*" + pattern), master.text
    assert is_alive(pid)
    assert master.pid_of("fine") == pid
    assert master.stop() == 0


@pytest.mark.slow_matrix
@each_stage
def test_check_finds_bad_input(masters, row):
    text, pattern = BAD[row]
    masters.write("[uwsgi]\n" + FINE + text)
    master = masters.launch("check", "test.ini")
    code = master.wait()
    assert "Traceback" not in master.text
    if row == "missing chdir of the master":
        pattern = r"test\.ini:3: error: chdir=/no/such/directory: .* does not exist"
    assert re.search(pattern, master.text), master.text
    assert code == 78


def test_all_problems_are_reported_together(masters):
    master = masters.begin(
        "attach-daemon2 = cmd=sleep 9,name=a,stopsignal=X\nattach-daemon2 = cmd=sleep 9,foo=1\n"
    )
    assert master.wait() == 78
    assert master.has_line("stopsignal=X")
    assert master.has_line(": foo: ")


# Paths that are not configuration files.


def test_missing_file_on_the_command_line(masters):
    master = masters.launch("missing.ini")
    assert master.wait() == 78
    assert master.has_line(r"lowsuper: .*missing\.ini: No such file or directory")


def test_directory_on_the_command_line(masters):
    master = masters.launch(str(masters.directory))
    assert master.wait() == 78
    assert master.has_line("must be a file, not a directory")


def test_line_of_10_mb(masters):
    path = masters.directory / "big.ini"
    path.write_text("[uwsgi]\n" + "x" * 10_000_000 + "\n")
    master = masters.launch("big.ini")
    assert master.wait() == 78
    assert master.has_line(r"big\.ini: .*(line 2 is longer than 1 MiB|is larger than 4 MiB)")
    assert len(master.text) < 500


def test_line_of_2_mb(masters):
    path = masters.directory / "big.ini"
    path.write_text("[uwsgi]\n" + "x" * 2_000_000 + "\n")
    master = masters.launch("big.ini")
    assert master.wait() == 78
    assert master.has_line(r"big\.ini: .*line 2 is longer than 1 MiB")


def test_unreadable_configuration_file(open_masters):
    need(IS_ROOT, "root")
    path = open_masters.write(FINE, "secret.ini")
    path.chmod(0)
    words = [word.replace(",+dac_read_search", "") for word in unprivileged()]
    if not os.access("/", os.R_OK):
        pytest.skip("needs: a readable /")
    master = open_masters.launch("secret.ini", prefix=tuple(words))
    code = master.wait()
    if "No module named" in master.text or "can't open" in master.text:
        pytest.skip("needs: sources that nobody may read")
    assert code == 78
    assert master.has_line(r"secret\.ini: Permission denied")


@pytest.mark.parametrize("key", ["uid=www-data", "gid=daemon"])
def test_identity_without_root(open_masters, key):
    master = open_masters.begin(
        f"attach-daemon2 = cmd=sleep 9,name=bad,{key}\n", prefix=unprivileged()
    )
    assert master.wait() == 78
    name = key.partition("=")[0]
    assert master.has_line(
        rf"test\.ini:2: error: bad: {key}: "
        "cannot switch user: lowsuper is running as uid 65534; "
        rf"start lowsuper as root, or remove {name}"
    )


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("words", "reason"),
    [
        (("--no-such-option",), "--no-such-option: unknown option"),
        (("--attach-daemon",), "--attach-daemon: missing value"),
        (("-%",), "unknown option -%"),
        (("--attach-deamon", "x"), "--attach-deamon: .*did you mean attach-daemon"),
    ],
)
def test_bad_command_line(masters, words, reason):
    master = masters.launch(*words)
    assert master.wait() == 78
    assert master.has_line("command line: error: .*" + reason.partition(": ")[2])


@pytest.mark.slow
def test_garbage_never_causes_a_traceback(masters):
    """Random bytes as a file, seeded."""
    chance = random.Random(7)
    for number in range(6):
        path = masters.directory / f"garbage{number}.ini"
        data = bytes(chance.randrange(1, 256) for _ in range(2000))
        path.write_bytes(b"[uwsgi]\nstrict = true\n" + data)
        master = masters.launch("check", path.name)
        assert master.wait() in (0, 78)
        master.expect_silence("Traceback")
