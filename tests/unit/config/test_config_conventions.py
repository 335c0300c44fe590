"""Common idioms and mistakes in uWSGI files: comments, limits and keys of other tools."""

import pytest

from lowsuper.config.instance.parsers import DEFAULT_LOG_DATE
from lowsuper.config.instance.stats import parse_endpoint
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.hook import ChangeDirectory, WriteFile
from lowsuper.core.spec.jail import JailSpec
from lowsuper.core.spec.model import apply_defaults, command_shell_of
from lowsuper.core.spec.values import EnvChange, ResourceLimit
from tests.support.pure.config_world import (
    CWD,
    MAIN,
    FakeEnvironment,
    errors_of,
    load_lines,
    load_text,
    problems_of,
    warnings_of,
)


@pytest.mark.parametrize("key", ["freq=3", "daemonize", "daemon=1", "notify-pid"])
def test_pidfile_key_without_a_pidfile_is_a_warning(key):
    spec = load_lines(f"attach-daemon2 = cmd=sh -c 'echo a\\,b, c',{key},name=one")
    (warning,) = spec.notices
    assert (warning.origin.line, warning.is_error) == (2, False)
    assert warning.reason == "has no effect without a pidfile"
    assert ("max_restarts" in warning.advice) == key.startswith("freq")
    (daemon,) = spec.daemons
    assert daemon.command.argv == ("sh", "-c", "echo a,b, c")
    assert (daemon.name, daemon.daemonize, daemon.notify_pid) == ("one", False, False)
    line = key.replace("=", " = ")
    section = load_text(f"[daemon:a]\ncommand = x\n{line}\n[daemon:b]\ncommand = y\npidfile = /b")
    assert [each.daemon for each in section.notices] == ["a"]
    assert section.daemons[0].freq == 10 * SECOND


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ("vacuum = true  ; delete sockets", "vacuum", True),
        ('die-on-term = "false"', "die_on_term", False),
        ("reload-mercy = 60\t# seconds", "reload_mercy", 60 * SECOND),
        ("umask = 022 ; files", "umask", 0o22),
        ("log-maxsize = 10M ; rotate", "log_maxsize", 10 << 20),
        ("log-date = true ; always", "log_date", DEFAULT_LOG_DATE),
        ("stats = 127.0.0.1:9191 ; for uwsgitop", "stats", parse_endpoint("127.0.0.1:9191")),
    ],
)
def test_inline_comment_is_ignored_and_reported_once(line, field, value):
    spec = load_lines("attach-daemon = x", line, "master = true ; always", "logto = /x")
    assert getattr(spec, field) == value
    (warning,) = spec.notices
    assert "put comments on a separate line" in warning.reason
    assert f"from {line.partition(' ')[0]}, master;" in warning.reason
    assert warning.origin.line == 3


def test_inline_comment_after_a_daemon_key_is_ignored():
    spec = load_text(
        "[daemon:a]\ncommand = x ; y\nns_pid = true ; alone\nstop_timeout = 5 # s\n"
        "[uwsgi]\nattach-daemon2 = cmd=b,stopsignal=15 ; graceful\n"
        "attach-daemon2 = cmd=c,control   # a flag\n"
    )
    a, b, c = spec.daemons
    assert (a.command.text, a.ns_pid, a.stop_timeout) == ("x ; y", True, 5 * SECOND)
    assert (b.stop_signal, c.control) == (15, True)
    assert len(spec.notices) == 1


@pytest.mark.parametrize(
    ("line", "is_error"),
    [
        ("uid = nobody ; x", True),
        ("gid = www-data # x", True),
        ("add-gid = adm ; x", True),
        ("chdir = /srv ; x", False),
        ("logto = /var/log/x.log # mine", False),
        ("env = A=b # c", False),
    ],
)
def test_inline_comment_in_a_string_is_reported(line, is_error):
    (problem,) = problems_of(f"[uwsgi]\n{line}\n")
    assert problem.is_error == is_error
    assert "the inline comment is treated as part of the value, as in uWSGI" in problem.reason
    assert problem.advice == "put comments on a separate line"


def test_number_sign_inside_a_word_is_not_a_comment():
    assert warnings_of("chdir = /srv/a#b", "env = U=http://x/#y", "procname = web #1") == []


def test_daemon_limits_override_inherited_limits():
    spec = load_text(
        "[uwsgi]\nmax-fd = 5000\nlimit-nproc = 4321\nlimit-as = 2048\nprio = 5\nattach-daemon = a\n"
        "attach-daemon2 = cmd=b,rlimit_nofile=10:20,nice=1\n"
    )
    a, b = apply_defaults(spec).daemons
    assert [(each.resource, each.soft, each.hard) for each in a.limits] == [
        ("nofile", 5000, 5000),
        ("nproc", 4321, 4321),
        ("as", 2 << 30, 2 << 30),
    ]
    assert (a.nice, b.nice) == (5, 1)
    assert b.limits[-1] == ResourceLimit("nofile", 10, 20)  # the last one counts


def test_effective_uwsgi_options_are_listed_once_and_can_be_disabled():
    lines = ("max-fd = 5", "limit-as = 1", "fs-reload = /x", "attach-daemon = a")
    (warning,) = warnings_of(*lines)
    assert "max-fd, limit-as, fs-reload" in warning
    assert "add ignore-options = max-fd limit-as fs-reload" in warning
    spec = load_lines(*lines, "ignore-options = max-fd, limit_as fs-reload")
    assert (spec.limits, spec.touch_reload, spec.notices) == ((), (), ())
    assert load_lines(*lines, "ignore-options =").notices == ()
    assert errors_of("ignore-options = max-df") == ["unknown option max-df; did you mean max-fd?"]


@pytest.mark.parametrize("line", ["max-fd = many", "limit-as = all", "prio = 50"])
def test_invalid_limit_is_ignored_as_in_uwsgi(line):
    spec = load_lines(line, "attach-daemon = a")
    assert (spec.limits, spec.nice) == ((), None)
    assert "no limit is applied" in spec.notices[0].reason


def test_mode_of_the_log_file_is_changed_by_its_descriptor():
    lines = ("logfile-chmod = 644", "logfile-chown", "uid = www-data")
    chmod, chown = load_lines("logto = /l", *lines).hooks
    assert chmod.action.command.argv == ("chmod", "644", "/proc/self/fd/2")
    assert chown.action.command.argv == ("chown", "www-data:0", "/proc/self/fd/2")
    assert (chmod.phase, chmod.action.safe) == ("asap", True)
    assert load_lines("logto2 = /l", *lines).hooks[0].phase == "as-user"
    assert load_lines(*lines).hooks == ()
    rotated = load_lines("logto = /l", "log-maxsize = 1M", "logfile-chmod = 644")
    assert rotated.hooks == ()
    assert "keeps its existing permissions" in str(rotated.notices)
    assert "also take effect" not in str(rotated.notices), "it would contradict that"


def test_shorthand_options_define_hooks():
    spec = load_lines(
        *("hook-master-start = print:a", "chdir2 = /b", "file-write = /f=c", "print = d"),
        *(
            "wait-for-file = /e",
            "wait-for-fs-timeout = 5",
            "hook-as-root = print:f",
            "exec-as-user = g",
        ),
    )
    found = [(hook.phase, hook.origin.key) for hook in spec.hooks if hook.phase != "as-user"]
    assert found == [
        ("as-root", "wait-for-file"),
        ("as-root", "hook-as-root"),
        ("as-root", "file-write"),
        ("asap", "print"),
    ]
    assert [each.origin.key for each in spec.hooks if each.phase == "as-user"] == [
        *("exec-as-user", "hook-master-start", "chdir2"),
    ]
    assert spec.hooks[0].action.command.argv[-2:] == ("/e", "5")
    deeds = {hook.origin.key: hook.action for hook in spec.hooks}
    assert deeds["file-write"] == WriteFile("/f", "c\n")
    assert deeds["chdir2"] == ChangeDirectory("/b")


def test_jailed_runs_the_post_jail_hooks_without_a_jail():
    lines = ("hook-in-jail = print:b", "hook-post-jail = print:a")
    assert "has no effect without a jail" in str(warnings_of(*lines))
    spec = load_lines("jailed", *lines)
    assert [(hook.phase, hook.action.text) for hook in spec.hooks] == [
        ("in-jail", "a"),
        ("in-jail", "b"),
    ]
    assert spec.notices == ()


def test_binsh_is_the_shell_of_commands_that_need_one():
    files = {"/bin/bash": "", "/bin/zsh": ""}
    text = "[uwsgi]\nbinsh = /none\nbinsh = /bin/bash\nbinsh = /bin/zsh\nattach-daemon = a && b\n"
    spec = load_text(text + "attach-daemon = c\nexec-asap = d; e\n", files)
    assert spec.daemons[0].command.argv == ("/bin/bash", "-c", "a && b")
    assert spec.daemons[1].command.argv == ("c",)
    assert spec.hooks[0].action.command.argv[0] == "/bin/bash"


@pytest.mark.parametrize(("jail", "shell"), [(None, "/bin/bash"), (JailSpec("/jail"), "/bin/sh")])
def test_probes_use_binsh_unless_another_root_may_lack_it(jail, shell):
    spec = load_text("[uwsgi]\nbinsh = /bin/bash\nattach-daemon = web\n", {"/bin/bash": ""})
    assert command_shell_of(spec.daemons[0], spec.replace(jail=jail)) == shell


@pytest.mark.parametrize(
    ("command", "signal"),
    [
        ("getty 115200 ttyS0", 1),
        ("/sbin/agetty -L ttyS0", 1),
        ("exec /bin/bash -l", 1),
        ("busybox sh", 1),
        ("login -f root", 1),
        ("sh -c 'exec top'", 15),
        ("top", 15),
    ],
)
def test_shell_on_a_terminal_is_hung_up(command, signal):
    section = f"[daemon:a]\ncommand = {command}\n"
    assert load_text(f"{section}tty = ttyS0\n").daemons[0].stop_signal == signal
    assert load_text(f"{section}tty = ttyS0\nstopsignal = QUIT\n").daemons[0].stop_signal == 3
    assert load_text(section).daemons[0].stop_signal == 15


def test_each_url_cron_option_causes_a_warning():
    lines = ("curl-cron = 0 -1 -1 -1 -1 http://a", "legion-curl-cron = l 0 0 1 1 0 http://b")
    found = warnings_of(*lines)
    assert len(found) == 2
    assert all(each.startswith("ignored because lowsuper does not fetch") for each in found)


def test_empty_lines_and_comments_of_an_env_file_set_nothing():
    files = {f"{CWD}/.env": "# settings\n\nA=b\n"}
    spec = load_lines("for-readline = .env", "env = %(_)", "endfor =", files=files)
    assert spec.env == (EnvChange("A", "b"),)


@pytest.mark.parametrize(
    ("text", "is_fault"), [("\n", True), ("; no daemons\n", False), ("[app]\ndebug = 1\n", False)]
)
def test_lack_of_daemons_is_a_fault_only_in_a_file_without_any_text(text, is_fault):
    notices = FakeEnvironment({MAIN: text}).load("main.ini").notices
    assert any(each.is_fault for each in notices) == is_fault


def test_only_section_is_offered_although_it_resembles_uwsgi():
    problems = problems_of("[wsgi]\nattach-daemon = sleep 1\n")
    assert any("main.ini:wsgi" in each.advice for each in problems)


def test_daemon_in_an_unselected_section_is_reported():
    text = "[uwsgi]\nmaster = true\n[celery]\nini = :uwsgi\nattach-daemon = sleep 1\n"
    (warning,) = problems_of(text)
    assert (
        warning.reason
        == "no daemons defined in the selected section, but daemons are defined in [celery]"
    )
    assert warning.advice == "specify the section: main.ini:celery"
    assert FakeEnvironment({MAIN: text}).load("main.ini:celery").notices == ()


@pytest.mark.parametrize(
    ("text", "tool"),
    [
        ("[supervisord]\n[program:web]\ncommand = x\n", "a configuration file for supervisord"),
        (
            "[Unit]\nDescription = x\n[Service]\nExecStart = /x\n",
            "a configuration file for systemd",
        ),
        ("[watcher:web]\ncmd = x\n", "a configuration file for circus"),
        ("web: gunicorn app\nworker: celery\n", "a Procfile"),
    ],
)
def test_file_of_another_tool_is_detected(text, tool):
    reason = f"no daemons defined: this looks like {tool}"
    (problem,) = [each for each in problems_of(text) if each.reason == reason]
    is_convertible = "circus" not in tool
    assert problem.advice.endswith(f"lowsuper convert {MAIN}") == is_convertible


@pytest.mark.parametrize(
    ("key", "ours"),
    [
        ("environment", "env"),
        ("directory", "chdir"),
        ("depends_on", "requires"),
        ("stdout_logfile", "log"),
        ("stderr_logfile", "log_stderr"),
        ("schedule", "at"),
        ("WorkingDirectory", "chdir"),
        ("COMMAND", "command"),
    ],
)
def test_key_of_another_tool_suggests_the_equivalent(key, ours):
    found = problems_of(f"[daemon:a]\ncommand = x\n{key} = y\n")
    assert [each.advice for each in found] == [f"did you mean {ours}?"]


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("type = notify", "ready = notify"),
        ("type = forking", "pidfile"),
        ("edition = 2", "[lowsuper]"),
    ],
)
def test_misplaced_setting_names_its_remedy(line, remedy):
    (problem,) = problems_of(f"[daemon:a]\ncommand = x\n{line}\n")
    assert remedy in problem.reason + problem.advice


def test_foreign_key_hints_ignore_the_suggestion_limit():
    wrong = "".join(f"foo{number} = 1\n" for number in range(50))
    found = problems_of(f"[daemon:a]\ncommand = x\n{wrong}WorkingDirectory = y\nnumprocs = 2\n")
    advice = [each.advice for each in found[-2:]]
    assert advice == ["did you mean chdir?", "use replicas = N"]


def test_uppercase_or_colon_option_gets_a_suggestion():
    assert "did you mean attach-daemon?" in warnings_of("ATTACH-DAEMON = x")[0]
    (warning,) = warnings_of("attach-daemon: sleep 1")
    assert "unknown option (missing = after the option name)" in warning
    assert "did you mean attach-daemon = sleep 1?" in warning


def test_strict_mode_reports_a_problem_once():
    assert len(problems_of("[uwsgi]\nstrict = true\nexec-pre = true\n")) == 1


def test_errors_come_last():
    found = problems_of("[uwsgi]\numask = 9\nfoo = 1\nplugin = x\nreload-mercy = z\n")
    assert [each.is_error for each in found] == [False, False, True, True]


def test_cr_line_endings_are_reported():
    (error,) = [each for each in problems_of("[uwsgi]\rattach-daemon = x\r") if each.is_error]
    assert "unsupported CR line endings" in error.reason
    assert load_text("[uwsgi]\r\nattach-daemon = x\r\n").daemons


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        (["attach-daemon = x \\", "  --y=2 \\", "  --z=3"], "line continuation is not supported"),
        (['env = "X=1"'], "the quotes are treated as part of the value"),
        (["process = 2"], "unknown option or unused placeholder; "),
        (["domain = a", "domain = b"], "unknown option"),
    ],
)
def test_likely_mistake_is_reported_once(lines, reason):
    found = [each for each in warnings_of(*lines) if reason in each]
    assert len(found) == 1
    assert found[0].endswith(("; ", "single line", "remove them"))


def test_limit_with_an_inline_comment_is_applied():
    spec = load_lines("attach-daemon = x", "max-fd = 4096 ; files", "limit-as = 1G # each")
    assert [tuple(each)[:2] for each in spec.limits] == [("nofile", 4096), ("as", 1 << 30)]


def test_keys_with_leading_spaces_share_one_warning():
    spec = load_lines("attach-daemon2 = cmd=x, uid=33, gid=33,stopsignal=2")
    (warning,) = spec.notices
    assert (warning.origin.key, warning.daemon) == ("uid, gid", "x")


def test_file_logger_is_the_default_log():
    lines = ("attach-daemon = x", "logger = cron file:/cron", "logger = file:/all")
    spec = load_lines(*lines, "log-route = cron x")
    assert spec.logto == "/all"
    assert [each.origin.line for each in spec.notices if "logger" in str(each)] == [3, 4]
    assert load_lines(*lines, "logto = /own").logto == "/own"
    assert load_lines(*lines, "ignore-options = logger").logto is None


def test_unknown_options_are_listed_in_one_line():
    (warning,) = warnings_of("start-time = 1", "x-all-gauges = 2", "start-time = 3")
    assert warning.endswith("unused placeholders: start-time, x-all-gauges; ")


def test_exit_hook_in_a_uwsgi_file_causes_a_warning():
    lines = ("attach-daemon = x", "exec-as-user-atexit = kill -TERM 1")
    assert load_lines(*lines).notices == ()
    named = load_lines(*lines, "processes = 4").notices
    assert [each.origin.line for each in named if "on every reload" in each.reason] == [3]
    quiet = load_lines(*lines, "processes = 4", "ignore-options =")
    assert (len(quiet.notices), len(quiet.hooks)) == (1, 1)
    assert load_lines(*lines, "ignore-options = exec-as-user-atexit").hooks == ()


def test_false_turns_a_flag_of_uwsgi_off():
    (hook,) = load_lines("jailed = false", "exec-post-jail = mount -a").hooks
    assert hook.phase == "post-jail"
    assert load_lines("logto = /log", "logfile-chown = true", "logfile-chown = false").hooks == ()


def test_socket_mode_of_1_does_not_admit_everyone():
    assert load_lines("chmod-socket = 1").socket_mode == 0o001


def test_fields_of_a_legion_may_be_aligned():
    spec = load_lines("legion = db  127.0.0.1:4242   7  aes-256-gcm:0123456789abcdef")
    assert spec.legions[0].valor == 7
