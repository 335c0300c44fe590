"""Building master and daemon specifications from options."""

import contextlib
import sys

import pytest

from lowsuper.config.advice.uwsgi_options import CRON, LOGS, UNSUPPORTED, get_application_options
from lowsuper.config.daemon import keys
from lowsuper.config.instance import options
from lowsuper.config.instance.parsers import DEFAULT_LOG_DATE, UwsgiValueError
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.jail import JailSpec
from lowsuper.core.spec.model import HOOK_PHASES, MasterSpec
from lowsuper.core.spec.values import EnvChange
from tests.support.pure.config_world import (
    CWD,
    errors_of,
    load_lines,
    load_text,
    problems_of,
    warnings_of,
)


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ("chdir = /srv", "chdir", "/srv"),
        ("umask = 027", "umask", 0o27),
        ("uid = www-data", "user", "www-data"),
        ("gid = 33", "group", "33"),
        ("add-gid = a", "add_groups", ("a",)),
        ("master-as-root = true", "master_as_root", True),
        ("master_as_root", "master_as_root", True),
        ("reload-mercy = 1.5", "reload_mercy", 3 * SECOND // 2),
        ("die-on-term = false", "die_on_term", False),
        ("exit-on-reload = on", "exit_on_reload", True),
        ("pidfile = /a", "pidfile", "/a"),
        ("pidfile2 = /a", "pidfile2", "/a"),
        ("safe-pidfile = /a", "safe_pidfile", "/a"),
        ("daemonize = /a", "daemonize", "/a"),
        ("daemonize2 = /a", "daemonize2", "/a"),
        ("logto = /a", "logto", "/a"),
        ("logto2 = /a", "logto2", "/a"),
        ("log-date = true", "log_date", DEFAULT_LOG_DATE),
        ("logdate", "log_date", DEFAULT_LOG_DATE),
        ("log-date = %%Y", "log_date", "%Y"),
        ("log-date = off", "log_date", None),
        ("log-prefix", "log_prefix", True),
        ("log-prefix = no", "log_prefix", False),
        ("log-prefix = %%Y", "log_prefix", None),  # uWSGI's: another way to write log-date
        ("touch-reload = /a", "touch_reload", ("/a",)),
        ("procname-master = x", "procname_master", "x"),
        ("procname = x", "procname_master", "x"),
        ("auto-procname =", "auto_procname", True),
        ("procname-prefix = x", "procname_prefix", "x"),
        ("procname-prefix-spaced = x", "procname_prefix", "x "),
        ("procname-append = x", "procname_append", "x"),
        ("daemons-honour-stdin = 1", "daemons_honour_stdin", True),
        ("vacuum = true", "vacuum", True),
        ("master-fifo = /a", "master_fifo", ("/a",)),
        ("instance = blue", "name", "blue"),
        ("kill-domain = shim", "kill_domain", "shim"),
        ("state-dir = /var/lib/lowsuper", "state_dir", "/var/lib/lowsuper"),
    ],
)
def test_option_sets_its_field(line, field, value):
    assert getattr(load_lines(line), field) == value


def test_every_option_has_a_valid_field():
    jail_roots = ("namespace", "chroot", "pivot-root", "unshare", "unshare2", "setns")
    fields = {
        options.SPEC: {*MasterSpec.__match_args__, "envdir", ""},
        options.TITLE: MasterSpec.__match_args__,
        options.CGROUP: MasterSpec.__match_args__,
        options.JAIL: {*JailSpec.__match_args__, *jail_roots},
        options.HOOK: HOOK_PHASES,
    }
    for row in options.OPTIONS:
        assert row.target not in fields or row.field in fields[row.target]


def test_every_parser_returns_a_value_or_rejects_the_text():
    for row in (*options.OPTIONS, *keys.KEYS):
        with contextlib.suppress(ValueError, UwsgiValueError):
            assert row.parse("1") is not None, row


def test_option_name_lists_do_not_overlap():
    applied, reader = set(options.NAMES), set(options.READER_OPTIONS)
    groups = [applied, reader, get_application_options(), CRON, LOGS, set(UNSUPPORTED)]
    assert sum(map(len, groups)) == len(set().union(*groups))
    assert len(get_application_options()) > 900


@pytest.mark.parametrize("line", ["master = true", "master = false", "master"])
def test_master_is_accepted(line):
    assert load_lines(line).notices == ()


def test_lists_keep_their_order():
    spec = load_lines("master-fifo = /0", "touch-reload = /a", "master-fifo = /1")
    assert spec.master_fifo == ("/0", "/1")


def test_name_is_that_of_the_first_file():
    assert load_lines("chdir = /").name == "main"


def test_environment_changes_keep_their_order_and_envdir_comes_last():
    spec = load_lines(
        "envdir = env",
        "env = A=1",
        "unenv = B",
        "env = C=x=y",
        files={f"{CWD}/env": {"A": "9", "D": ""}},
    )
    assert spec.env == (
        EnvChange("A", "1"),
        EnvChange("B", None),
        EnvChange("C", "x=y"),
        EnvChange("A", "9"),
        EnvChange("D", None),
    )


STARTS = tuple(phase for phase in HOOK_PHASES if phase != "touch")


def test_hooks_keep_phase_and_order():
    spec = load_lines(*(f"exec-{phase} = cmd {phase}" for phase in STARTS))
    assert [(hook.phase, hook.action.command.argv[1]) for hook in spec.hooks] == [
        (phase, phase) for phase in STARTS
    ]


def test_invalid_boolean_is_true_as_in_uwsgi():
    lines = ("master = web", "die-on-term = off", "vacuum = /run/web.sock", "strict = very")
    spec = load_lines(*lines, "logto = /log", "logfile-chown = www-data  # the owner")
    assert (spec.die_on_term, spec.vacuum) == (False, True)
    assert [hook.origin.key for hook in spec.hooks] == ["logfile-chown"]
    noticed = [each.origin.line for each in spec.notices if "treated as true" in each.reason]
    assert noticed == [5, 2, 4, 7]


def test_empty_option_is_ignored():
    names = ("touch-reload", "reload-mercy", "procname-prefix", "stats", "exec-as-user", "add-gid")
    spec = load_lines(*(f"{name} =" for name in (*names, "attach-daemon")), "attach-daemon = x")
    assert (spec.touch_reload, spec.hooks, spec.stats) == ((), (), None)
    assert [each.name for each in spec.daemons] == ["x"]
    assert str(spec.notices).count("the value is empty") == len(names) + 1


def test_env_without_a_value_unsets_the_variable():
    (change,) = load_lines("attach-daemon = x", "env = FOO").env
    assert (change.name, change.value) == ("FOO", None)


@pytest.mark.parametrize("size", ["1024*1024*1024", "100 megs", "1000"])
def test_invalid_log_size_does_not_prevent_startup(size):
    spec = load_lines("logto = /log", f"log-maxsize = {size}")
    assert spec.log_maxsize is None
    assert "will not be rotated" in str(spec.notices)


def test_shell_substitution_in_a_hook_is_not_expanded():
    (hook,) = load_lines(
        "basedir = /srv", "exec-as-user-atexit = kill -HUP $(cat %(basedir)/celery.pid)"
    ).hooks
    assert hook.action.command.argv[2] == "kill -HUP $(cat /srv/celery.pid)"


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("umask = 9", "octal"),
        ("reload-mercy = soon", "invalid duration"),
        ("pidfile =", "missing value"),
        ("daemonize", "missing value"),
        ("env = =a", "NAME=value"),
        ("unenv = A=b", "invalid variable name"),
        ("envdir = nope", "No such file"),
        ("instance = a/b", "invalid character '/'"),
        ("kill-domain = jail", "must be one of auto, cgroup, shim"),
        ("state-dir =", "must be an absolute path"),
        ("state-dir = state", "must be an absolute path"),
        ("attach-daemon = a 'b", "unterminated single quote"),
        ("attach-daemon2 = uid=1", "missing command"),
    ],
)
def test_bad_value_is_refused(line, reason):
    (error,) = errors_of(line)
    assert reason in error


@pytest.mark.parametrize(
    "line",
    [
        "immediate-uid = 33",
        "resolve = db=db.example",
    ],
)
def test_unsupported_option_is_refused(line):
    (error,) = errors_of(line)
    assert "unsupported option" in error


@pytest.mark.parametrize(
    "line",
    [
        "hook-master-start = unix_signal:15 gracefully_kill_them_all",
        "hook-as-root = !call:main",
        "hook-touch = /x rpc:y",
        "hook-as-user = wait_for_socket:/x",
    ],
)
def test_uwsgi_specific_hook_is_ignored(line):
    spec = load_lines("attach-daemon = x", line)
    assert spec.hooks == ()
    assert "ignored" in spec.notices[0].reason


def test_flock_options_are_ignored():
    (notice,) = load_lines("attach-daemon = x", "flock = %p", "flock-wait = /x").notices
    assert notice.reason.endswith("own locking): flock, flock-wait")


def test_flag_that_is_off_is_accepted():
    assert load_lines("attach-daemon2 = cmd=x,clean_env=0,no-new-privs=false").daemons


# Daemons.


def test_attach_daemon2_of_a_real_file():
    (daemon,) = load_lines(
        "home = /venv",
        "attach-daemon2 = stopsignal=15,reloadsignal=INT,cmd=%(home)/bin/celery -A common worker"
        " -B -s /tmp/beat --pidfile=/tmp/celery.pid",
    ).daemons
    assert daemon.name == "celery"
    assert daemon.command.argv[0] == "/venv/bin/celery"
    assert (daemon.stop_signal, daemon.reload_signal) == (15, 2)


def test_spaces_around_commas_cause_a_warning():
    spec = load_lines("attach-daemon2 = cmd=python worker.py, touch=/srv/w.py,chdir=/srv")
    (daemon,) = spec.daemons
    assert (daemon.touch, daemon.chdir) == (("/srv/w.py",), "/srv")
    (notice,) = spec.notices
    assert notice.origin.key == "touch"
    assert notice.reason.startswith("uWSGI would ignore this")


@pytest.mark.parametrize(
    ("keyval", "advice"),
    [
        ("cmd=celery -A x worker -Q fast,slow", "quote it or escape it with \\"),
        ("cmd=x --opt a=1,b=2", "quote it or escape it with \\"),
        ("cmd=x,pidflie=/x", "did you mean pidfile?"),
        ("cmd=x,stopsignl=3", "did you mean stopsignal?"),
    ],
)
def test_unknown_key_of_a_daemon_is_an_error(keyval, advice):
    (error,) = errors_of(f"attach-daemon2 = {keyval}")
    assert "unknown daemon key" in error
    assert advice in error


def test_comma_of_a_command_with_quotes_or_backslash():
    spec = load_lines(
        "attach-daemon2 = cmd=celery -Q 'fast,slow',control",
        "attach-daemon2 = cmd=celery -Q fast\\,slow,control",
    )
    for daemon in spec.daemons:
        assert daemon.command.argv == ("celery", "-Q", "fast,slow")
        assert daemon.control


@pytest.mark.parametrize(
    ("keyval", "field", "value"),
    [
        ("control", "control", True),
        ("control=0", "control", False),
        ("control=", "control", True),
        ("stdin", "stdin", True),
        ("ns_pid=true", "ns_pid", True),
        ("ns-init=false", "ns_init", False),
        ("uid=www-data", "user", "www-data"),
        ("gid=33", "group", "33"),
        ("stop_signal=QUIT", "stop_signal", 3),
        ("reload_signal=1", "reload_signal", 1),
        ("chdir='/a,b'", "chdir", "/a,b"),
        ("max_throttle=30", "max_throttle", 30 * SECOND),
        ("stop_timeout=500ms", "stop_timeout", SECOND // 2),
        ("name=web", "name", "web"),
        ("touch=/a;/b", "touch", ("/a", "/b")),
        ("pidfile=run/my.pid", "pidfile", "run/my.pid"),
        ("pidfile='/a,b c'", "pidfile", "/a,b c"),
        ("freq=3,pidfile=/a", "freq", 3 * SECOND),
        ("freq=500ms,pidfile=/a", "freq", SECOND // 2),
        ("daemonize,pidfile=/a", "daemonize", True),
        ("daemon=yes,pidfile=/a", "daemonize", True),
        ("pidfile=/a,daemonize=0", "daemonize", False),
        ("daemonize=off", "daemonize", False),
        ("notifypid,pidfile=/a", "notify_pid", True),
        ("notify_pid,pidfile=/a", "notify_pid", True),
        ("notify-pid=1,pidfile=/a", "notify_pid", True),
        ("notifypid=false", "notify_pid", False),
        ("control,pidfile=/a", "control", True),
    ],
)
def test_key_sets_its_field(keyval, field, value):
    (daemon,) = load_lines(f"attach-daemon2 = cmd=x,{keyval}").daemons
    assert getattr(daemon, field) == value


@pytest.mark.parametrize("key", ["cmd", "command", "exec"])
def test_last_command_alias_wins(key):
    (daemon,) = load_lines(f"attach-daemon2 = cmd=a,{key}=b").daemons
    assert daemon.command.text == "b"


@pytest.mark.parametrize(
    ("keyval", "reason"),
    [
        ("uid", "missing value"),
        ("uid=", "must not be empty"),
        ("control=2", "expected true or false"),
        ("stopsignal=TERMM", "did you mean TERM?"),
        ("stopsignal=0", "invalid signal number"),
        ("stop_timeout=x", "invalid duration"),
        ("name=a/b", "invalid character '/'"),
        ("name=.a", "must not start with a dot"),
        ("touch=;", "must not be empty"),
        ("pidfile", "missing value"),
        ("pidfile=,daemonize", "must not be empty"),
        ("pidfile=/run/", "must be a file, not a directory"),
        ("pidfile=/run/..", "must be a file, not a directory"),
        ("pidfile=/a,freq=0", "must be greater than 0"),
        ("pidfile=/a,freq=often", "invalid duration"),
    ],
)
def test_bad_value_of_a_key_is_refused(keyval, reason):
    (error,) = errors_of(f"attach-daemon2 = cmd=x,{keyval}")
    assert reason in error


def test_problem_of_a_key_names_daemon_key_and_value():
    (problem,) = problems_of("[uwsgi]\nattach-daemon2 = name=web,cmd=x,stopsignal=Q")
    origin = problem.origin
    assert (origin.file, origin.line, origin.key, origin.value) == (
        "main.ini", 2, "stopsignal", "Q",
    )  # fmt: skip
    assert problem.daemon == "web"


def test_duplicate_default_names_get_a_suffix():
    spec = load_lines(
        "attach-daemon = memcached -p 1",
        "attach-daemon = /usr/bin/memcached -p 2",
        "attach-daemon2 = name=memcached-2,cmd=memcached -p 3",
        "attach-daemon = ./a\\ b",
        "attach-daemon = ./.hidden",
        "attach-daemon = echo hi",
    )
    assert [daemon.name for daemon in spec.daemons] == [
        "memcached", "memcached-3", "memcached-2", "a-b", "hidden", "daemon",
    ]  # fmt: skip


def test_duplicate_names_are_refused():
    (error,) = errors_of("attach-daemon2 = name=a,cmd=x", "attach-daemon2 = name=a,cmd=y")
    assert "duplicate daemon name" in error


def test_control_daemon():
    daemons = load_lines("attach-control-daemon = a", "attach-daemon = b").daemons
    assert [daemon.control for daemon in daemons] == [True, False]


@pytest.mark.parametrize(
    ("section", "reason"),
    [
        ("[daemon:]\ncommand = x", "invalid name: must not be empty"),
        ("[daemon:a b]\ncommand = x", "invalid character ' '"),
        ("[daemon:a]", "missing command"),
        ("[daemon:a]\ncommand = x\nuidd = 1", "unknown daemon key"),
        ("[daemon:a]\ncommand = x\nname = b", "name in the section header"),
        ("[daemon:a]\ncommand = x\nuid", "missing value"),
        ("[daemon:a]\ncommand = x\npidfile\ndaemonize", "missing value"),
    ],
)
def test_bad_daemon_section_is_refused(section, reason):
    reasons = [each.reason for each in problems_of(section) if each.is_error]
    assert any(reason in each for each in reasons)


def test_daemon_section():
    (daemon,) = load_text(
        "[daemon:web]\ncommand = /srv/web --list a,b\nuid = www-data\nns_pid\nstop-timeout = 10s\n"
        "touch = /a\ntouch = /b\n"
    ).daemons
    assert daemon.command.argv == ("/srv/web", "--list", "a,b")
    assert (daemon.user, daemon.ns_pid, daemon.stop_timeout) == ("www-data", True, 10 * SECOND)
    assert daemon.touch == ("/a", "/b")
    assert (daemon.origin.line, daemon.origin.key) == (1, "[daemon:web]")


# Smart daemons.


@pytest.mark.parametrize(
    ("value", "pidfile", "freq", "argv"),
    [
        ("/tmp/c.pid celery -A x worker", "/tmp/c.pid", 10, ("celery", "-A", "x", "worker")),
        ("$(HOME)/m.pid,180 mysqld", "/root/m.pid", 180, ("mysqld",)),
        ("/tmp/c.pid,1m30s celery", "/tmp/c.pid", 90, ("celery",)),
        ("path/smees.pid celery worker;", "path/smees.pid", 10, ("celery", "worker")),
        ("a.PID   x", "a.PID", 10, ("x",)),
        ("a.pid\tx\ty", "a.pid", 10, ("x", "y")),
        ("./celery flower", "./celery", 10, ("flower",)),
        (
            "%(chdir)/tmp/pids/d.pid %(chdir)/d start",
            "/app/tmp/pids/d.pid",
            10,
            ("/app/d", "start"),
        ),
    ],
)
@pytest.mark.parametrize("name", ["smart-attach-daemon", "smart_attach_daemon2"])
def test_smart_daemon(name, value, pidfile, freq, argv):
    (daemon,) = load_lines("chdir = /app", f"{name} = {value}", environ={"HOME": "/root"}).daemons
    assert (daemon.pidfile, daemon.freq, daemon.command.argv) == (pidfile, freq * SECOND, argv)
    assert daemon.daemonize == name.endswith("2")
    assert daemon.name == argv[0].rpartition("/")[2]


@pytest.mark.parametrize(
    ("value", "reason", "advice"),
    [
        ("", "missing pidfile and command", "expected PIDFILE COMMAND"),
        ("/tmp/x.pid", "missing command after the pidfile", "expected PIDFILE COMMAND"),
        ("/tmp/x.pid,30", "missing command after the pidfile", "expected PIDFILE COMMAND"),
        ("/tmp/x.pid ;", "missing command", ""),
        ("/tmp/x.pid, 30 x", "missing FREQ after the comma", "use PIDFILE,10 COMMAND"),
        ("/tmp/x.pid ,30 x", "unexpected space before the comma", "PIDFILE,FREQ COMMAND"),
        ("/tmp/x.pid,ten x", "invalid FREQ: invalid duration", "use PIDFILE,10 COMMAND"),
        ("/tmp/x.pid,3,4 x", "invalid FREQ: invalid duration", "use PIDFILE,10 COMMAND"),
        ("/tmp/x.pid,-1 x", "invalid FREQ: invalid duration", "use PIDFILE,10 COMMAND"),
        ("/tmp/x.pid,0 x", "invalid FREQ: must be greater than 0", "use PIDFILE,10 COMMAND"),
        (
            "/tmp/a,b.pid x",
            "invalid FREQ: invalid duration",
            "a pidfile with a comma needs attach-daemon2",
        ),
        (",30 x", "missing pidfile before the comma", "PIDFILE,FREQ COMMAND"),
        ("/tmp/ x", "invalid pidfile: must be a file, not a directory", "expected PIDFILE COMMAND"),
        (
            '"/a b.pid" x',
            "the pidfile path cannot be quoted or escaped",
            "needs attach-daemon2 or a [daemon:NAME] section",
        ),
        (
            "/a\\ b.pid x",
            "the pidfile path cannot be quoted or escaped",
            "needs attach-daemon2 or a [daemon:NAME] section",
        ),
        ("celery flower -p 1", "celery does not look like a pidfile", "write ./celery"),
        ("/tmp/x.pid y 'z", "unterminated single quote", ""),
    ],
)
@pytest.mark.parametrize("name", ["smart-attach-daemon", "smart-attach-daemon2"])
def test_invalid_smart_daemon_gives_one_error(name, value, reason, advice):
    (error,) = errors_of(f"{name} = {value}")
    found, _, way = error.partition("; ")
    assert reason in found
    assert advice in way
    assert bool(advice) == bool(way)


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (["smart-attach-daemon2 = /a.pid x"], "already used as the pidfile of x (main.ini:2)"),
        (
            ["attach-daemon2 = cmd=x,pidfile=/./a.pid"],
            "already used as the pidfile of x (main.ini:2)",
        ),
        (
            ["smart-attach-daemon = //b/..//a.pid x"],
            "already used as the pidfile of x (main.ini:2)",
        ),
        (["smart-attach-daemon = /../a.pid x"], "already used as the pidfile of x (main.ini:2)"),
        (
            ["chdir = /", "smart-attach-daemon = a.pid x"],
            "already used as the pidfile of x (main.ini:2)",
        ),
        (
            ["chdir = /b", "smart-attach-daemon = ../a.pid x"],
            "already used as the pidfile of x (main.ini:2)",
        ),
        (["pidfile = /a.pid"], "already used as the master's pidfile"),
        (["pidfile2 = /a.pid"], "already used as the master's pidfile2"),
        (["safe-pidfile = /a.pid"], "already used as the master's safe-pidfile"),
        (["chdir = /", "safe-pidfile = a.pid"], "already used as the master's safe-pidfile"),
        (["smart-attach-daemon = /b.pid x", "pidfile = /c.pid"], ""),
        (["smart-attach-daemon = a.pid x"], ""),
        (["chdir = /b", "smart-attach-daemon = a.pid x"], ""),
    ],
)
def test_shared_pidfile_is_refused(lines, reason):
    errors = errors_of("smart-attach-daemon = /a.pid x", *lines)
    assert len(errors) == bool(reason)
    assert reason in "".join(errors)
    assert all("use a separate pidfile" in error for error in errors)


def test_relative_pidfiles_are_compared_without_a_chdir_too():
    (problem,) = problems_of(
        "[uwsgi]\nsmart-attach-daemon = a.pid x\n[daemon:b]\ncommand = x\npidfile = ./c/../a.pid"
    )
    assert (problem.daemon, problem.origin.line, problem.origin.key) == ("b", 5, "pidfile")
    assert not errors_of("smart-attach-daemon = a.pid x", "smart-attach-daemon = ../a.pid x")


def test_smart_daemon_in_a_section():
    (daemon,) = load_text(
        "[daemon:db]\ncommand = /srv/db\npidfile = %(base)/db.pid\nfreq = 2m\ndaemonize\n"
        "notifypid\n[uwsgi]\nbase = /run"
    ).daemons
    assert (daemon.pidfile, daemon.freq) == ("/run/db.pid", 120 * SECOND)
    assert (daemon.daemonize, daemon.notify_pid) == (True, True)


def test_all_problems_are_reported_together():
    lines = ["umask = 9", "attach-daemon2 = cmd=x,a=1,b=2", "instance = /", "include = nope.ini"]
    assert len(errors_of(*lines)) == 5


def test_documented_examples_cause_only_expected_warnings():
    assert warnings_of("master = true", "socket = :3031", "attach-daemon = memcached -p 1") == [
        "ignoring uWSGI application server options: socket; "
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "daemon",
    [
        "[daemon:d{0}]\ncommand = getty\ntty = tty{0}\nready = file:/{0}\nrequires = d0\n",
        "[uwsgi]\nsmart-attach-daemon = /{0}.pid sleep 9\nattach-daemon = sleep {0}\n",
        "[uwsgi]\nfoo{0} = %(bar{0}) ; x\nprocesses = 2\n",
        "[daemon:d{0}]\ncommand = x\nfoo = 1\n",
    ],
)
def test_parsing_cost_is_linear_in_the_size(daemon):
    def count_calls(size):
        text = "".join(daemon.format(number) for number in range(size))
        calls = 0

        def count(_frame, event, _argument):
            nonlocal calls
            calls += event == "call"

        sys.setprofile(count)
        try:
            problems_of(text)
        finally:
            sys.setprofile(None)
        return calls

    count_calls(1)  # warm up the lazy imports
    assert count_calls(800) < 5 * count_calls(200), "look for work that grows quadratically"
