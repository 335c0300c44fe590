"""Conversion of other supervisors' files to equivalent configurations."""

from __future__ import annotations

import subprocess

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lowsuper.convert import command, procfile, uwsgi
from lowsuper.convert.compose import converter as compose
from lowsuper.convert.compose import yaml_loader
from lowsuper.convert.model import ConvertedConfig, ConvertError
from lowsuper.convert.quoting import join
from lowsuper.convert.supervisord import converter as supervisord
from lowsuper.convert.systemd import converter as systemd
from lowsuper.convert.systemd import timer as timers
from lowsuper.convert.writer import write
from lowsuper.core.spec.crontab import parse_schedule
from lowsuper.core.spec.template import expand
from lowsuper.process.env.variables import expand_arguments
from tests.support.effort import times
from tests.support.pure.config_world import load_text

HERE = "/srv/app"


def read_back(form, **world):
    """Convert the input; return the configuration as lowsuper reads it, and the file."""
    text = write(form, "test", "test")[0]
    return load_text(text, **world), text


def see_words(daemon, environ=None):
    """Return the arguments that a daemon gets, whose program is printf."""
    done = subprocess.run(
        daemon.command.argv, capture_output=True, check=True, env=environ or {}, timeout=20
    )
    return done.stdout.decode("utf-8", "surrogateescape").split("\0")[:-1]


PRINT = ["/usr/bin/printf", r"%s\0"]
TEXTS = st.text(
    st.one_of(
        st.sampled_from("%$@()'\"\\ \n\t,;#=[]{}&|<>*?~!`ab1"),
        st.characters(exclude_characters="\0", exclude_categories=["Cs"]),
    ),
    max_size=30,
)
PIECES = st.lists(
    st.one_of(TEXTS, st.sampled_from(["%(uid)s", "$(HOME)", "@(/etc/passwd)", "'%(a)s'", "%%(b"])),
    max_size=4,
).map("".join)


@settings(max_examples=times(60))
@given(st.lists(PIECES, max_size=5), PIECES)
def test_arbitrary_arguments_and_variables_are_preserved(words, value):
    # Command substitution strips trailing newlines.
    words = [word.rstrip("\n") for word in words]
    form = ConvertedConfig()
    form.set("uid", "root")
    daemon = form.add_daemon("x")
    daemon.set("command", join([*PRINT, *words, "end"]))
    daemon.set("env", f"VALUE={value}")
    spec, text = read_back(form, environ={"HOME": "/root", "a": "b"})
    [found] = spec.daemons
    assert see_words(found) == [*words, "end"], text
    if found.env:
        assert found.env[0].value == value
    else:
        assert expand(found.env_expand[0].value, {}) == value


def convert(parse, text, name="x", *more):
    """Convert a file; return the resulting daemons by name, and the new file."""
    spec, new = read_back(parse(text, f"{HERE}/{name}", *more))
    return {daemon.name: daemon for daemon in spec.daemons}, new


def convert_ini(text):
    return convert(supervisord.parse, text, "all.conf", lambda _: [])


# Per-format details that the differential tests do not cover.


def test_variables_of_supervisord_stay_variables():
    form = supervisord.parse(
        '[program:a]\ncommand=run %(ENV_X)s "%(ENV_X)s"\nenvironment=PATH="/opt:%(ENV_PATH)s"\n',
        f"{HERE}/a.conf",
        lambda _: [],
    )
    spec, text = read_back(form, environ={"X": "one two", "PATH": "/bin"})
    [daemon] = spec.daemons
    words = expand_arguments(daemon.expand_command, daemon.command.text, {"X": "a *"})
    assert words == ["run", "a", "*", "a *"]
    assert expand(daemon.env_expand[0].value, {"PATH": "/bin"}) == "/opt:/bin"
    assert "one two" not in text


def test_included_files_count():
    files = {f"{HERE}/conf.d/*.conf": [("b.conf", "[program:b]\ncommand=sleep 2\n")]}
    daemons, _ = convert(
        supervisord.parse,
        "[program:a]\ncommand=sleep 1\n[include]\nfiles = conf.d/*.conf\n",
        "all.conf",
        files.__getitem__,
    )
    assert daemons.keys() == {"a", "b"}


def test_missing_included_files_are_reported():
    include = "[include]\nfiles = conf.d/*.conf\n"
    _, text = convert(
        supervisord.parse, f"[program:a]\ncommand=sleep 1\n{include}", "all.conf", lambda _: []
    )
    assert f"; [include] files = {HERE}/conf.d/*.conf: no file matches" in text
    with pytest.raises(
        ConvertError, match=r"no file matches the \[include\] pattern /srv/app/conf\.d/\*\.conf"
    ):
        supervisord.parse(include, f"{HERE}/all.conf", lambda _: [])


def test_priority_becomes_an_order_and_groups_are_kept():
    daemons, _ = convert_ini(
        "[group:site]\nprograms=web,db\npriority=5\n"
        "[program:web]\ncommand=sleep 1\npriority=20\n"
        "[program:db]\ncommand=sleep 1\npriority=10\n"
        "[program:last]\ncommand=sleep 1\n"
    )
    assert daemons["web"].after == ("db",)
    assert daemons["last"].after == ("web", "db")  # web may have exited
    assert daemons["db"].groups == ("site",)


def test_program_without_autostart_is_manual():
    daemons, _ = convert_ini(
        "[program:a]\ncommand=sleep 1\npriority=2\n"
        "[program:b]\ncommand=sleep 2\nautostart=false\npriority=1\n"
    )
    assert [(each.start, each.after) for each in daemons.values()] == [
        ("auto", ("b",)),
        ("manual", ()),
    ]


@pytest.mark.parametrize(
    ("keys", "limit", "longest"),
    [
        ("", (6, 9), 1),  # supervisord's total backoff: 1, 2 and 3 seconds
        ("startretries=1\nstartsecs=10\n", (1, 10), 1),
        ("startretries=0\n", (1, 2), 1),
        ("startsecs=0\n", None, 1),  # no exit counts as premature
        ("startretries=99\n", None, None),
    ],
)
def test_program_fails_when_it_never_runs_for_startsecs(keys, limit, longest):
    daemons, _ = convert_ini(f"[program:a]\ncommand=a\nautorestart=true\n{keys}")
    found = daemons["a"].max_restarts
    assert (found and (found[0], found[1] // 10**9)) == limit
    assert daemons["a"].max_throttle == (longest and longest * 10**9)


def test_stdout_and_stderr_of_supervisord_stay_separate():
    for place in ("/dev/std{}", "/proc/1/fd/{}"):
        names = ("out", "err") if "dev" in place else (1, 2)
        out, err = (place.format(name) for name in names)
        keys = f"command=a\nstdout_logfile={out}\nstderr_logfile={err}\n"
        daemons, text = convert_ini(
            f"[supervisord]\nlogfile=/x.log\n[program:a]\n{keys}stderr_logfile_maxbytes=0\n"
        )
        assert daemons["a"].log is None
        assert "stderr" not in text
        assert "\nlogto" not in text, "that is where the output would go"


def test_variable_in_a_numeric_setting_must_be_set_for_conversion(monkeypatch):
    text = "[program:a]\ncommand=a\nnumprocs=%(ENV_HOW_MANY)s\nprocess_name=a%(process_num)d\n"
    with pytest.raises(ConvertError, match="HOW_MANY=NUMBER lowsuper convert"):
        convert_ini(text)
    monkeypatch.setenv("HOW_MANY", "2")
    assert convert_ini(text)[0].keys() == {"a0", "a1"}


def test_multiline_script_becomes_one_line():
    daemons, _ = convert_ini(
        '[program:a]\ncommand=sh -c " \\\n    exec run --all \\\n      --fast \\\n    "\n'
        "[program:b]\ncommand=sh -c \\\n    'run'\n"
    )
    assert daemons["a"].command.argv == ("sh", "-c", " exec run --all --fast ")
    assert daemons["b"].command.argv == ("sh", "-c", "run")


def test_listener_of_supervisord_is_named_with_its_command():
    _, text = convert_ini(
        "[program:a]\ncommand=a\n[eventlistener:b]\ncommand=watch it\nevents=PROCESS_STATE\n"
    )
    assert "; [eventlistener:b] command = watch it: event listeners are not supported" in text


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("command=a\n", "no section headers"),
        ("[program:a]\n", r"\[program:a\]: missing command"),
        ("[program:a]\ncommand=a 'b\n", "No closing quotation"),
        (
            "[program:a]\ncommand=%(nope)s\n",
            r"\[program:a\]: unknown supervisord variable %\(nope\)s",
        ),
        (
            "[program:a]\ncommand=a\nnumprocs=2\n",
            r"\[program:a\]: process_name must contain %\(process_num\) if numprocs is above 1",
        ),
        (
            "[program:a]\ncommand=a\nprocess_name=%(process_num)s\nnumprocs=9999\n",
            r"\[program:a\]: too many daemons",
        ),
    ],
)
def test_invalid_supervisord_file_is_refused(text, reason):
    with pytest.raises(ConvertError, match=reason):
        convert_ini(text)


def test_release_of_a_procfile_comes_first():
    daemons, text = convert(
        procfile.parse, "web: serve $PORT\nrelease: migrate\nnot one\n", "Procfile", ""
    )
    assert daemons["release"].kind == "oneshot"
    assert daemons["web"].requires == ("release",)
    assert "; line 3 = not one: ignored; expected NAME: COMMAND" in text


COMPOSE = """
x-env: &env {A: "1", B: "%(b)s, $$5"}
services:
  db: {image: "postgres:15", command: ["-c", "max=1"]}
  job: {command: 'true', image: app, restart: always}
  web:
    build: ./web
    command: |
      sh -c "one &&
      two ${PORT:-80}"
    environment: {<<: *env, C: "${X}-${Y:-it's \\"}", D: 010, E: "${E}", F: }
    user: "${U:-1000}:100"
    working_dir: /code/in
    volumes: ["./src:/code:ro", "data:/data"]
    env_file: [a.env, {path: ./b.env, required: false}]
    mem_limit: 1gb
    stop_grace_period: 1m30s
    depends_on: {job: {condition: service_completed_successfully}, db: {condition: service_healthy}}
    healthcheck: {test: "curl localhost:$$PORT || exit 1", retries: 3}
  kept:
    command: sleep 1
    restart: always
    healthcheck: {test: [CMD, curl, "a b"], retries: 5, start_period: 1m, timeout: 3s}
  spare: {command: sleep 1, profiles: [debug]}
"""


@pytest.mark.parametrize(("line", "is_noted"), [("", True), ("nodaemon=true", False)])
def test_supervisord_in_the_background_is_noted(line, is_noted):
    source = f"[supervisord]\n{line}\n[program:a]\ncommand=a\nstartsecs=0\n"
    config = supervisord.parse(source, "/a.conf", lambda _: [])
    text, losses = write(config, "/a.conf", "supervisord")
    assert ("; nodaemon: " in text) == is_noted
    assert "; startsecs: " in text
    assert losses == []


def test_dependencies_inside_a_profile_are_started():
    pytest.importorskip("yaml")
    text = """services:
  cache: {command: a, profiles: [debug]}
  setup: {command: b, profiles: [debug]}
  tool:
    command: c
    profiles: [debug]
    depends_on:
      cache: {condition: service_started}
      setup: {condition: service_completed_successfully}
"""
    tool = convert(compose.parse, text, "compose.yml")[0]["tool"]
    assert (tool.start, tool.wants, tool.requires) == ("manual", ("cache",), ("setup",))


def test_services_of_a_compose_file():
    pytest.importorskip("yaml")
    daemons, text = convert(compose.parse, COMPOSE, "compose.yml")
    assert daemons.keys() == {"job", "web", "kept", "spare"}
    web = daemons["web"]
    assert (web.user, web.group, web.stop_timeout) == ("1000", "100", 90 * 10**9)
    assert (daemons["job"].kind, web.requires) == ("oneshot", ("job",))
    assert web.chdir == f"{HERE}/src/in"
    assert web.envfile == (f"{HERE}/a.env", f"-{HERE}/b.env")
    assert "cgroup_memory_max = 1g\n" in text
    assert [(each.name, each.value) for each in web.env] == [("A", "1"), ("D", "010")]
    assert web.ready.target == "sh -c 'curl localhost:$PORT || exit 1'"
    assert daemons["spare"].start == "manual"
    assert web.health is None, "it would be the end of what is not restarted"
    kept = daemons["kept"]
    assert kept.health.target == kept.ready.target == "curl 'a b'"
    assert (kept.health_every, kept.health_fails, kept.health_grace) == (30 * 10**9, 5, 60 * 10**9)
    assert "; depends_on = db: the service is commented out" in text

    values = {each.name: expand(each.value, {"X": "x y"}) for each in web.env_expand if each.value}
    assert values == {"B": "%(b)s, $5", "C": "x y-it's \"", "E": ""}
    words = expand_arguments(web.expand_command, web.command.text, {})
    assert words == ["sh", "-c", "one &&\ntwo 80"]


EXTENDED = """
services:
  web:
    image: shop
    command: [serve, --port, "80"]
    environment: [A=1, B=2]
    env_file: common.env
    depends_on: [db]
  db: {image: db, command: serve-db}
  worker:
    extends: {service: web}
    command: [work]
    environment: {B: "3", C: 4}
    depends_on: {cache: {condition: service_healthy}}
  beat: {extends: worker, command: beat}
  cache: {image: cache, command: keep}
  other: {extends: {file: more.yml, service: web}}
"""


def test_compose_service_inherits_from_extends():
    pytest.importorskip("yaml")
    daemons, text = convert(compose.parse, EXTENDED, "compose.yml")
    beat = daemons["beat"]
    assert [(each.name, each.value) for each in beat.env] == [("A", "1"), ("B", "3"), ("C", "4")]
    assert beat.envfile == (f"{HERE}/common.env",)
    assert (beat.after, beat.requires) == (("db",), ("cache",))
    assert [daemons[name].command.text for name in ("web", "worker", "beat")] == [
        "serve --port 80",
        "work",
        "beat",
    ]
    assert "\n;[daemon:other]\n" in text


def make_bomb():
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 12)]
    return "services: {}\n" + "\n".join(lines)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (make_bomb(), "more than 50000 values"),
        ("services: " + "[" * 5000, "nest"),
        ("services: &a {b: *a}", "nested too deeply|found undefined alias"),
        ("a: 1\na: 2\n", "line 2: duplicate or non-string key a"),
        ("x" * (yaml_loader.MAX_BYTES + 1), "larger than 256 KiB"),
        ("services: {a: {command: 'x ${b'}}", "line 1: service a: "),
        (
            "services: {a: {extends: b}, b: {extends: a}}",
            "service b: cannot extend a: unknown service or circular reference",
        ),
        ("version: 1", "invalid Compose file: no services section"),
        ("a: \udceb", "line 1: invalid UTF-8 in YAML file"),
    ],
)
def test_bad_yaml_is_refused_immediately(text, reason):
    pytest.importorskip("yaml")
    with pytest.raises(ConvertError, match=reason):
        compose.parse(text, f"{HERE}/compose.yml")


UNIT = r"""
[Unit]
Description=The %p
After=network.target
[Service]
Type=notify
User=www-data
RuntimeDirectory=web
RuntimeDirectoryMode=0750
Environment="A=b c" D=%%(d)s 'E=\x41\n'
EnvironmentFile=-/etc/default/%N
ExecStartPre=-+/bin/test -e "/run/a b"
ExecStart=/srv/web --name %n --log ${LOG} $OPTS \
  # in between
  "a;b" 100%% $$HOME x$OPTS
Restart=on-failure
RestartSec=1min 30s
TimeoutStopSec=infinity
LimitNOFILE=infinity
ProtectSystem=full
"""


def test_service_of_systemd():
    daemons, text = convert(systemd.parse, UNIT, "web.service")
    web = daemons["web"]
    wanted = ["--name", "web.service", "--log", "l g", "-a", "-b", "a;b", "100%", "$HOME", "x$OPTS"]
    variables = {"LOG": "l g", "OPTS": "-a -b"}
    assert expand_arguments(web.expand_command, web.command.text, variables)[1:] == wanted
    assert not web.command.compound, "a shell would stay"
    assert web.ready.kind == "notify", "a start that hangs would count as ready"
    assert (web.restart, web.backoff, web.user) == ("on-failure", (90 * 10**9,) * 2, "www-data")
    assert "hook-as-root = mkdirs:/run/web 0750 www-data\n" in text
    assert "RuntimeDirectoryMode" not in text
    assert web.protect_system == "full"
    assert "network.target" not in text
    with pytest.raises(ConvertError, match="only services"):
        systemd.parse("[Timer]\nOnCalendar=daily\n", "a.service")


@pytest.mark.parametrize(("kind", "pidfile"), [("forking", "/run/a.pid"), ("simple", None)])
def test_only_a_service_that_forks_has_its_pidfile(kind, pidfile):
    unit = f"[Service]\nType={kind}\nPIDFile=/run/a.pid\nExecStart=/bin/a\n"
    daemons, _ = convert(systemd.parse, unit, "a.service")
    assert daemons["a"].pidfile == pidfile


TIMER = """
[Timer]
OnCalendar=Mon..Fri *-*-* 04:30
OnCalendar=Fri *-*-13
RandomizedDelaySec=1w
Persistent=yes
WakeSystem=no
[Install]
WantedBy=timers.target
"""


def test_timer_unit_schedules_its_service():
    unit = (
        "[Unit]\nWants=a.timer\n[Service]\nType=notify\nLoadCredential=key:/etc/key\nEnvironment=KEY=%d/key\n"
        "ExecStart=/bin/job %d/key\n"
    )
    files = {f"{HERE}/a.service": unit, f"{HERE}/a.timer": TIMER}
    texts = []
    for path, text in files.items():
        form = systemd.parse(text, path, lambda name: files.get(name, ""))
        (job,) = read_back(form)[0].daemons
        texts.append(read_back(form)[1])
        assert (job.name, job.at, job.jitter) == ("a", ("30 4 * * mon-fri",), 7 * 86400 * 10**9)
    assert texts[0] == texts[1]
    comments = [line.partition(":")[0] for line in texts[0].splitlines()[1:] if line[:1] == ";"]
    assert {"; ready = notify", "; Persistent = yes", "; OnCalendar = Fri *-*-13"} == {*comments}
    assert [(each.name, each.path) for each in job.credentials] == [("key", "/etc/key")]
    done = subprocess.run(
        ["/bin/sh", "-c", job.command.argv[2].replace("/bin/job", "/usr/bin/env printf '%s $KEY'")],
        env={"CREDENTIALS_DIRECTORY": "/run/c d"}, capture_output=True, check=True, text=True,
    )  # fmt: skip
    assert done.stdout == "/run/c d/key $KEY"
    with pytest.raises(ConvertError, match=r"cannot find a\.service in the directory of a\.timer"):
        systemd.parse(TIMER, f"{HERE}/a.timer")


@pytest.mark.parametrize(
    ("lines", "stops"),
    [("Type=oneshot", True), ("KillMode=mixed", True), ("Type=oneshot\nKillMode=process", False)],
)
def test_job_of_a_timer_stops_its_helpers_where_systemd_does(lines, stops):
    unit = f"[Service]\n{lines}\nExecStart=/bin/job\n"
    timer = "[Timer]\nOnCalendar=daily\n"
    form = systemd.parse(timer, "a.timer", lambda path: unit * (path == "a.service"))
    (job,) = read_back(form)[0].daemons
    assert job.stop_leftovers == stops


@pytest.mark.parametrize(
    ("lines", "found"),
    [
        ("OnBootSec=5min\nOnUnitActiveSec=2h 30min", (None, 9000)),
        ("OnCalendar=daily\nOnCalendar=\nOnUnitInactiveSec=30", (None, 30)),
        ("OnCalendar=12:00 Europe/Berlin\nOnCalendar=13:00 UTC", ("0 12 * * *", None)),
        ("OnBootSec=5min", None),
        ("OnCalendar=Fri *-*-13", None),
    ],
)
def test_timer_without_a_calendar(lines, found):
    unit = "[Service]\nType=oneshot\nExecStart=/bin/job\n"
    form = systemd.parse(
        f"[Timer]\n{lines}\n", "a.timer", lambda path: unit * (path == "a.service")
    )
    (job,) = read_back(form)[0].daemons
    assert (job.kind, job.start) == ("oneshot", "manual" if "Fri" in lines else "auto")
    assert (job.at, job.every) == (
        ((), None)
        if found is None
        else ((found[0],) * bool(found[0]), found[1] and found[1] * 10**9)
    )


@pytest.mark.parametrize(
    ("text", "fields"),
    [
        # Expected values are from `systemd-analyze calendar --iterations`.
        ("weekly", "0 0 * * mon"),
        ("Wed, 17:48", "48 17 * * wed"),
        ("Sat,Thu,Mon-Wed", "0 0 * * mon,tue,wed,thu,sat"),
        ("*:0/15", "*/15 * * * *"),
        ("*-*-* 08..18/2:05,35:00", "5,35 8-18/2 * * *"),
        ("10-15", "0 0 15 10 *"),
        ("*-*~1 23:00", "0 23 L * *"),
        ("Sun,Mon *-*~07/1", "0 0 * * 1L,0L"),
        ("Sat *-1/3-08..14 2:00", "0 2 * */3 sat#2"),
        ("Mon *-*-1/2", "0 0 */2 * mon"),
        ("Mon..Sun *-*-13", "0 0 13 * *"),
        ("Fri *-*-13", None),
        ("2027-01-01", None),
        ("*-*~3", None),
        ("*-*-* 25:00", None),
        ("x y z", None),
    ],
)
def test_times_of_a_calendar(text, fields):
    if fields is None:
        with pytest.raises(ConvertError):
            timers.convert_calendar(text)
    else:
        assert timers.convert_calendar(text) == (fields, "", "")
        parse_schedule(fields)


UWSGI = r"""
[uwsgi]
; the site
chdir = %d
module = app
processes = 4
home = /srv/venv
socket = :3031
; a cache
attach-daemon = memcached -p %(port), 50%%
port = 11311
attach-daemon2 = cmd=echo 'a,b' c\,d,uid=nobody,stopsignal=3
smart-attach-daemon2 = /tmp/%n.pid,60 %(home)/bin/celery -A x
for = 1 2
attach-daemon = sleep %(_)
endfor =
hook-asap = mkdir:/run/x
[daemon:echo]
command = sleep 5
"""


def test_uwsgi_file_is_converted_to_equivalent_sections():
    old = load_text(UWSGI)
    new, text = read_back(uwsgi.parse(UWSGI, "/srv/app/conf/main.ini"))

    def show(spec):
        fields = ("command", "user", "stop_signal", "pidfile", "freq", "daemonize")
        found = [tuple(getattr(daemon, field) for field in fields) for daemon in spec.daemons]
        return sorted(found, key=str), [hook.action for hook in spec.hooks], spec.chdir

    assert show(new) == show(old)
    assert "; a cache\ncommand = memcached -p %(port), 50%%\n" in text
    assert "processes" not in text
    assert "\nhome = /srv/venv\n" in text, "a placeholder that is used"


def test_include_of_the_main_section_is_preserved():
    text = "[uwsgi]\nhook-pre-app = exec:migrate\n[cache]\nini = :uwsgi\nattach-daemon = sleep 1\n"
    _, new = read_back(uwsgi.parse(text, f"{HERE}/a.ini"))
    assert "\n[cache]\nini = :lowsuper\n" in new
    assert "; hook-pre-app: " in new


@pytest.mark.parametrize(
    ("lines", "is_lazy"),
    [
        ("", False),
        ("lazy-apps = true", True),
        ("lazy", True),
        ("ini = :base\n[base]\nlazy-apps = 1", True),
        ("lazy-apps = false", False),
        ("if-env = A\nlazy-apps = true\nendif =", False),
        ("[other]\nlazy-apps = true", False),
    ],
)
def test_steps_that_the_daemons_waited_for_are_losses(lines, is_lazy):
    post_app = {"hook-post-app", "exec-post-app"}
    steps = {"hook-pre-app", "exec-pre-app", "wait-for-socket", *post_app}
    text = "".join(f"{each} = exec:a\n" for each in steps)
    config = uwsgi.parse(f"[uwsgi]\nattach-daemon = sleep 1\n{text}{lines}\n", f"{HERE}/a.ini")
    lost = {each.subject for each in config.lines if getattr(each, "is_loss", False)}
    assert lost == (steps - post_app if is_lazy else steps)
    assert not read_back(config)[0].hooks


SERVER_LINES = """\
pidfile = /server/pid
safe-pidfile2 = /server/safe
master-fifo = /server/fifo
stats-server = /server/stats
daemonize = /server/log
logto2 = /server/log2
logger = file:/server/log3
set = pidfile2=/server/pid2
"""


@pytest.mark.parametrize(
    "lines",
    [
        SERVER_LINES,
        f"if-not-env = UNSET\n{SERVER_LINES}endif =\n",
        f"ini = :base\n[base]\n{SERVER_LINES}",
        "include = /base.ini\n",
    ],
    ids=["plain", "condition", "section", "include"],
)
def test_result_uses_no_file_or_address_of_uwsgi(lines):
    text = f"[uwsgi]\nsmart-attach-daemon = /run/a.pid sleep 1\n{lines}"
    files = {"/base.ini": f"[uwsgi]\n{SERVER_LINES}"}
    assert "/server/" in repr(load_text(text, files))
    new, _ = read_back(uwsgi.parse(text, f"{HERE}/a.ini"), files=files)
    assert "/server/" not in repr(new)
    assert [daemon.pidfile for daemon in new.daemons] == ["/run/a.pid"]


def test_options_in_calculations_and_conditions_keep_their_values():
    text = (
        "[uwsgi]\nthreads = 3\nmodule = app\npidfile = /run/u.pid\nif-opt = module=app\n"
        "attach-daemon = watch %(threads + 1) %(pidfile)\nendif =\n"
    )
    new, _ = read_back(uwsgi.parse(text, f"{HERE}/a.ini"))
    assert [daemon.command.text for daemon in new.daemons] == ["watch 4 /run/u.pid"]
    assert new.pidfile is None


@pytest.mark.parametrize(
    "text",
    [
        "uwsgi:\n  threads: 3\n  attach-daemon: echo %(threads) %n 5%%\n",
        '{"uwsgi": {"threads": 3, "attach-daemon": ["echo %(threads) %n 5%%"]}}',
        "<uwsgi><threads>3</threads><attach-daemon>echo %(threads) %n 5%%</attach-daemon></uwsgi>",
    ],
)
def test_other_uwsgi_formats_are_translated(text):
    new, _ = read_back(uwsgi.parse(text, f"{HERE}/site"))
    assert [daemon.command.text for daemon in new.daemons] == ["echo 3 site 5%"]


@pytest.mark.parametrize("text", ["{", "{}", '{"uwsgi": {"env": "A=1\\nuid = 0"}}'])
def test_uwsgi_file_without_an_ini_equivalent_is_refused(text):
    with pytest.raises(ConvertError):
        uwsgi.parse(text, f"{HERE}/a.json")


# The command.


@pytest.mark.parametrize(
    ("name", "text", "kind"),
    [
        ("a.conf", "[program:a]\n", "supervisord"),
        ("a.ini", "\n[uwsgi]\n", "uwsgi"),
        ("a.ini", "[Unit]\n[Service]\n", "systemd"),
        ("Procfile.dev", "", "procfile"),
        ("a", "web: run\n", "procfile"),
        ("a", "services:\n  a:\n", "compose"),
        ("compose.yaml", "", "compose"),
    ],
)
def test_format_is_known_by_name_or_content(name, text, kind):
    assert command.detect_format(name, text) == kind


def test_file_with_windows_line_endings_is_read(tmp_path, capfdbinary):
    text = "[program:a]\r\ncommand=sleep 1\r\nuser=nobody\r\n"
    (tmp_path / "a.conf").write_bytes(b"\xef\xbb\xbf" + text.encode())
    assert command.main([str(tmp_path / "a.conf")]) == 0
    assert b"\ncommand = sleep 1\n" in capfdbinary.readouterr().out


def test_file_that_is_too_large_is_refused(tmp_path, capfd):
    (tmp_path / "a.conf").write_text("[program:a]\ncommand=sleep 1\n" + "\n" * (1 << 20))
    assert command.main([str(tmp_path / "a.conf")]) == 1
    assert "is larger than 1 MiB" in capfd.readouterr().err


def test_many_processes_of_a_long_program_are_refused():
    text = "[program:a]\nprocess_name=%(process_num)s\nnumprocs=900\ncommand=a " + "b" * 10_000
    with pytest.raises(ConvertError, match=r"\[program:a\]: output would be larger than 4 MiB"):
        convert_ini(text)


def test_file_without_a_startable_program_is_reported(tmp_path, capfd):
    pytest.importorskip("yaml")
    (tmp_path / "a.yml").write_text("services: {a: {image: redis}}")
    assert command.main([str(tmp_path / "a.yml")]) == 1
    text, error = capfd.readouterr()
    assert ";[daemon:a]\n" in text
    assert "every daemon needs manual editing" in error


def test_socket_unit_is_opened_before_its_service():
    unit = "[Unit]\nRequires=a.socket\n[Service]\nExecStart=/bin/job\n"
    socket = "[Socket]\nListenStream=80\nListenStream=%t/x.sock\nListenDatagram=81\nAccept=no\n"
    for more, start in (("", "on-demand"), ("[Install]\nWantedBy=multi-user.target\n", "auto")):
        files = {"/x/a.socket": socket}
        form = systemd.parse(
            unit + more, "/x/a.service", lambda path, files=files: files.get(path, "")
        )
        spec, text = read_back(form)
        assert spec.daemons[0].start == start
        assert len(spec.daemons[0].listen) == 2
        assert ":80 a.socket\nlisten = /run/x.sock a.socket\n; ListenDatagram = 81" in text


def test_zero_timeout_means_unlimited():
    unit = "[Service]\nType=notify\nExecStart=/bin/job\nTimeoutSec=0\nWatchdogSec=0\n"
    daemons, _ = convert(systemd.parse, unit, "a.service")
    job = daemons["a"]
    assert (job.start_timeout, job.watchdog) == (None, None)
    assert job.stop_timeout == 365 * 86400 * 10**9


def test_systemd_template_marks_the_place_of_the_instance_name():
    daemons, _ = convert(
        systemd.parse,
        "[Service]\nExecStart=/srv/%p %i\nRestart=always\nRestartSec=0\n",
        "x@.service",
    )
    assert daemons["x@"].command.argv == ("/srv/x", "INSTANCE")
    assert daemons["x@"].backoff == (10**7, 10**7), "lowsuper has no restart without a pause"


@pytest.mark.parametrize(
    ("words", "status"),
    [([], 2), (["a", "b"], 2), (["--from", "x", "a"], 2), (["/nope"], 1), (["--help"], 0)],
)
def test_invalid_invocation_exits_with_its_status(words, status):
    assert command.main(words) == status
