"""Problems that `check` reports on a simulated host."""

import json

import pytest

from lowsuper.check.command import sort_problems
from lowsuper.check.problems import find_problems, join_path
from lowsuper.config.advice.diagnostics import format_json, format_problem
from lowsuper.core.base.errors import ConfigError, SpawnPlanError
from lowsuper.core.spec.values import ConfigOrigin, ConfigProblem
from lowsuper.process.plan import UserIdentity
from tests.support.config_world import load_text


class World:
    """Facts of a machine that has one user and a few files."""

    directories = ("/", "/srv", "/run", "/srv/run", "/srv/open")
    programs = ("/bin/true", "/srv/app", "/srv/bad")
    links = ("/srv/run/link.pid",)

    def __init__(self):
        self.judged = []
        self.searched = []
        self.envfiles = {}

    def resolve_identity(self, user, group, origin, daemon="", add_groups=()):
        if user is None and group is None and not add_groups:
            return None
        number = {"www": 33, "db": 34}.get(user)
        if number:
            return UserIdentity(number, number, (number,), user, "/srv")
        origin = origin.replace(key="uid", value=user)
        raise SpawnPlanError(ConfigProblem(origin, "there is no user of that name", daemon, "www?"))

    def is_directory(self, path):
        return (path.rstrip("/") or "/") in self.directories

    def exists(self, path):
        return self.is_directory(path) or path in self.programs or path == "/bin/sh"

    def read_envfile(self, path, identity, syntax="sh"):
        return self.envfiles[path]

    def supplementary_groups(self, number):
        return "4, 33" if number == "33" else ""

    def find_program(self, program, directory, path="", identity=None):
        self.searched.append(path)
        path = join_path(directory, program) if "/" in program else f"/bin/{program}"
        return path.replace("/./", "/") if path.replace("/./", "/") in self.programs else ""

    def check_program(self, path, identity, *, by_shell):
        self.judged.append((path, identity and identity.uid, by_shell))
        return "is not executable" if path == "/srv/bad" else ""

    def is_program(self, path):
        return path in self.programs

    def check_pidfile(self, path):
        return "is a symbolic link" if path in self.links else ""

    def check_writable(self, path, identity):
        mine = path.startswith("/srv/run") or identity is None
        return "" if mine else f"user {identity.name} may not write to {path}"

    def find_state_directory(self, path, identity):
        return path or f"/run/state-{identity.uid if identity else 0}"

    def check_state_directory(self, path, identity):
        return "can be written to by others" if path in ("/srv/open", "/run/state-33") else ""

    def find_refusal(self, configured, uid, master_uid):
        return "", False

    def check_timezone(self, name):
        return "" if name == "Europe/Berlin" else "there is none"

    def check_cgroup(self, path):
        return "" if path.startswith("/sys/fs/cgroup/") else "it is not in a cgroup hierarchy"

    def check_controller(self, controller):
        return "there is no controller io" if controller == "io" else ""

    def describe_untrusted_writers(self, directory, identity):
        return "everybody can write to" if directory == "/srv/open" else ""


def check(text, world=None):
    spec = load_text(text)
    return [format_problem(problem) for problem in find_problems(spec, world or World())]


def test_limit_without_its_controller_is_an_error():
    text = "[daemon:web]\ncommand = /srv/web\ncgroup_memory_max = 1M\ncgroup_io_weight = 7\n"
    (line,) = [line for line in check(text) if "cgroup" in line]
    assert line.endswith("web: cgroup_io_weight=default 7: there is no controller io")


def test_impossible_cgroup_is_an_error():
    assert check("[uwsgi]\ncgroup = /sys/fs/cgroup/x\n") == []
    (line,) = check("[uwsgi]\ncgroup = /srv/x\n")
    assert line.endswith("cgroup=/srv/x: it is not in a cgroup hierarchy")


def test_daemon_with_a_wrong_key_is_still_checked():
    text = "[uwsgi]\nattach-daemon2 = cmd=nope,uid=wwww,stop_timout=5s\n"
    with pytest.raises(ConfigError) as caught:
        load_text(text)
    assert [problem.origin.key for problem in caught.value.problems] == ["stop_timout"]
    found = {problem.origin.key for problem in find_problems(caught.value.spec, World())}
    assert found == {"uid", "command"}


def test_daemon_defaults_to_the_masters_configured_user():
    daemons = "attach-daemon2 = cmd=/srv/app,uid=www\nattach-daemon2 = cmd=/srv/app,uid=db\n"
    (line,) = check(f"[uwsgi]\nuid = www\n{daemons}")
    assert line.startswith("main.ini:4: error: app-2: uid=db: cannot switch user or group")
    assert check(f"[uwsgi]\nuid = www\nmaster-as-root = true\n{daemons}") == []


def test_valid_configuration_has_no_problems():
    world = World()
    text = "[uwsgi]\nuid = www\nchdir = /srv\nattach-daemon = ./app\nexec-asap = true x\n"
    assert check(text, world) == []
    assert world.judged == [("/srv/app", 33, False)]


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("chdir = /nope", "main.ini:2: error: chdir=/nope: not a directory"),
        ("uid = wwww", "main.ini:2: error: uid=wwww: there is no user of that name; www?"),
        ("logto = /nope/x", "main.ini:2: error: logto=/nope/x: directory /nope does not exist"),
        (
            "logger = file:/nope/x",
            "main.ini:2: error: logto=/nope/x: directory /nope does not exist",
        ),
        ("pidfile = /nope/x", "main.ini:2: error: pidfile=/nope/x: directory /nope does not exist"),
        (
            "touch-reload = /nope/x",
            (
                "main.ini:2: warning: touch-reload=/nope/x: directory /nope does not exist; the "
                "file will be detected once it is created"
            ),
        ),
        (
            "master-fifo = /nope/x",
            "main.ini:2: error: master-fifo=/nope/x: directory /nope does not exist",
        ),
        (
            "attach-daemon = nope",
            (
                "main.ini:2: error: nope: command=nope: program nope not found in PATH; use an "
                "absolute path"
            ),
        ),
        (
            "attach-daemon = /srv/nope a",
            "main.ini:2: error: nope: command=/srv/nope a: file /srv/nope does not exist",
        ),
        (
            "attach-daemon = /srv/bad",
            "main.ini:2: error: bad: command=/srv/bad: /srv/bad: is not executable",
        ),
        (
            "attach-daemon = A=1 /srv/bad >/dev/null",
            "main.ini:2: error: bad: command=A=1 /srv/bad >/dev/null: /srv/bad: is not executable",
        ),
        (
            "attach-daemon2 = cmd=/srv/app,uid=wwww",
            "main.ini:2: error: app: uid=wwww: there is no user of that name; www?",
        ),
        (
            "attach-daemon2 = cmd=./app,chdir=/nope",
            "main.ini:2: error: app: chdir=/nope: not a directory",
        ),
        (
            "attach-daemon2 = cmd=/srv/app,log=/nope/x",
            "main.ini:2: error: app: log=/nope/x: directory /nope does not exist",
        ),
        (
            "attach-daemon2 = cmd=/srv/app,touch=/nope/x",
            (
                "main.ini:2: warning: app: touch=/nope/x: directory /nope does not exist; the "
                "file will be detected once it is created"
            ),
        ),
        (
            "exec-as-root = nope",
            (
                "main.ini:2: error: exec-as-root=nope: program nope not found in PATH; use an "
                "absolute path"
            ),
        ),
        (
            "attach-daemon = cd /srv && ./app",
            (
                "main.ini:2: warning: app: command=cd /srv && ./app: compound command: the "
                "daemon's main process will be a shell"
            ),
        ),
    ],
)
def test_problem(line, expected):
    assert check(f"[uwsgi]\n{line}\n") == [expected]


WRITE_DENIED = (
    "warning: user www may not write to /run; use a directory that this user can write to"
)


@pytest.mark.parametrize(
    ("keyval", "before", "expected"),
    [
        ("pidfile=/run/a.pid", "", ""),
        ("pidfile=/a.pid", "", ""),
        ("pidfile=/run/a.pid,daemonize", "", ""),
        ("pidfile=run/a.pid,daemonize", "chdir = /srv", ""),
        ("pidfile=/run", "", "path is a directory; specify a file"),
        (
            "pidfile=/srv/app,daemonize",
            "",
            "path is a program, not a pidfile; put the pidfile before the command",
        ),
        ("pidfile=/nope/a.pid,daemonize", "", "directory /nope does not exist"),
        ("pidfile=nope/a.pid,daemonize", "chdir = /srv", "directory /srv/nope does not exist"),
        (
            "pidfile=/nope/a.pid,daemonize",
            "exec-asap = true",
            "warning: directory /nope does not exist; ignore this if a hook creates it",
        ),
        (
            "pidfile=/nope/a.pid",
            "",
            "warning: directory /nope does not exist; ignore this if the program creates it",
        ),
        (
            "pidfile=/nope/a.pid",
            "exec-asap = true",
            (
                "warning: directory /nope does not exist; ignore this if the program or a hook "
                "creates it"
            ),
        ),
        (
            "pidfile=/srv/open/a.pid,daemonize",
            "",
            (
                "warning: everybody can write to /srv/open and could replace the pidfile; use a "
                "directory that only root can write to, such as /run"
            ),
        ),
        ("pidfile=/srv/open/a.pid", "", ""),
        (
            "pidfile=/srv/run/link.pid",
            "",
            "warning: is a symbolic link and will be rejected; remove it",
        ),
        ("pidfile=/srv/run/link.pid,daemonize", "", ""),
        ("pidfile=/run/a.pid,uid=www", "", WRITE_DENIED),
        ("pidfile=/srv/run/a.pid,uid=www", "", ""),
        ("pidfile=/run/a.pid,uid=www,daemonize", "", ""),
        ("pidfile=/run/a.pid,daemonize", "uid = www\nstate-dir = /srv", WRITE_DENIED),
        ("pidfile=/run/a.pid,daemonize", "master-as-root = 1\nuid = www", ""),
        (
            "pidfile=a.pid,chdir=/srv",
            "",
            (
                "warning: the path is relative to the master's working directory, not the "
                "daemon's chdir; use an absolute path"
            ),
        ),
        ("pidfile=/run/a.pid,chdir=/srv", "", ""),
        ("pidfile=a.pid,chdir=/srv,daemonize", "", ""),
    ],
)
def test_pidfile_of_a_smart_daemon(keyval, before, expected):
    world = World()
    world.directories = (*world.directories, ".")
    text = f"[uwsgi]\n{before}\nattach-daemon2 = name=db,cmd=/srv/app,{keyval}\n"
    pidfile = keyval.partition(",")[0]
    lines = [line.partition(": ")[2].replace(f"db: {pidfile}: ", "") for line in check(text, world)]
    found = [line.removeprefix("error: ") for line in lines]
    assert found == ([expected] if expected else [])


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ("smart-attach-daemon = /run/a.pid /srv/app\nstate-dir = /srv", None),
        ("attach-daemon = /srv/app\nstate-dir = /srv/open", None),
        (
            "smart-attach-daemon = /run/a.pid /srv/app\nstate-dir = /srv/open",
            "main.ini:3: error: state-dir=/srv",
        ),
        (
            "smart-attach-daemon = /srv/run/a.pid /srv/app\nuid = www",
            "main.ini: error: state-dir=/run/state-33",
        ),
        ("smart-attach-daemon = /srv/run/a.pid /srv/app\nuid = www\nmaster-as-root = 1", None),
    ],
)
def test_state_directory_matters_where_there_is_a_smart_daemon(lines, expected):
    found = check(f"[uwsgi]\n{lines}\n")
    assert len(found) == bool(expected)
    for line in found:
        assert expected in line
        assert "can be written to by others; use a directory that only root" in line


def test_compound_command_warning_mentions_the_pidfile():
    (line,) = check("[uwsgi]\nsmart-attach-daemon2 = /run/a.pid cd /srv && ./app\n")
    assert "the pidfile will contain the shell's pid; use a single command" in line
    (line,) = check("[uwsgi]\nsmart-attach-daemon = /run/a.pid cd /srv && ./app\n")
    assert line.endswith("main process will be a shell")


def test_directory_that_a_hook_may_create_is_a_warning():
    (line,) = check("[uwsgi]\nexec-asap = true mkdir /nope\nlogto = /nope/x\n") or [""]
    assert line == (
        "main.ini:3: warning: logto=/nope/x: directory /nope does not exist; ignore this "
        "if a hook creates it"
    )


def test_daemon_runs_as_its_own_user_else_as_the_masters():
    world = World()
    check(
        "[uwsgi]\nmaster-as-root\nuid = www\nattach-daemon = /srv/app\n"
        "exec-as-user = /srv/app\nattach-daemon2 = cmd=/srv/app,uid=www\n",
        world,
    )
    assert [uid for _, uid, _ in world.judged] == [None, 33, 33]


def test_problems_are_sorted_by_file_and_line():
    places = [("b", 2), ("a", 3), ("b", 1), ("a", 1)]
    problems = [ConfigProblem(ConfigOrigin(file, line, "", ""), "x") for file, line in places]
    found = [(each.origin.file, each.origin.line) for each in sort_problems(problems)]
    assert found == [("b", 1), ("b", 2), ("a", 1), ("a", 3)]


@pytest.mark.parametrize(
    ("problem", "line"),
    [
        (ConfigProblem(ConfigOrigin("a.ini", 3, "uid", "x"), "is bad", "web", "do so"),
         "a.ini:3: error: web: uid=x: is bad; do so"),
        (ConfigProblem(ConfigOrigin("a.ini", 3, "x", ""), "is bad", is_error=False),
         "a.ini:3: warning: x: is bad"),
        (ConfigProblem(ConfigOrigin("command line", 0, "", "a.ini"), "is bad"),
         "command line: error: a.ini: is bad"),
        (ConfigProblem(ConfigOrigin("a\n", 1, "uid", "\033[1m\udcff"), "is\nbad"),
         "a\\n:1: error: uid=\\x1b[1m\\udcff: is\\nbad"),
        (ConfigProblem(ConfigOrigin("a", 1, "uid", "x" * 500), "r"),
         "a:1: error: uid=" + "x" * 156 + "...: r"),
    ],
)  # fmt: skip
def test_wording(problem, line):
    assert format_problem(problem) == line


def test_json():
    spec = load_text("[uwsgi]\nattach-daemon = a 'b c'\n")
    report = json.loads(format_json([ConfigProblem(ConfigOrigin("f", 1, "uid", "v"), "r")], spec))
    assert report == {
        "schema": 1,
        "problems": [
            {
                "severity": "error",
                "file": "f",
                "line": 1,
                "daemon": "",
                "key": "uid",
                "value": "v",
                "reason": "r",
                "advice": "",
            }
        ],
        "daemons": [
            {
                "name": "a",
                "file": "main.ini",
                "line": 2,
                "command": "a 'b c'",
                "argv": ["a", "b c"],
                "shell": False,
                "compound": False,
                "user": None,
                "group": None,
                "control": False,
                "pidfile": None,
                "daemonize": False,
            }
        ],
    }
    assert json.loads(format_json([], None))["daemons"] == []


@pytest.mark.parametrize(
    ("keys", "found"),
    [
        ("cmd=/in/there,root=/srv,mounts=/run:/in/there", []),
        ("cmd=/in/there,root=/nope", ["root=/nope: not a directory"]),
        ("cmd=/bin/true,mounts=/srv:/run:ro;/bin/true:/srv/app", []),
        (
            "cmd=/bin/true,mounts=/srv:/nope;/gone:/srv",
            ["mounts=/gone: no such file or directory", "mounts=/nope: no such file or directory"],
        ),
        ("cmd=/bin/true,at=@daily,timezone=Europe/Berlin", []),
        (
            "cmd=/bin/true,at=@daily,timezone=Berlin",
            ["timezone=Berlin: there is none; see /usr/share/zoneinfo (package tzdata)"],
        ),
        ("cmd=/srv/nope,mounts=/run:/srv", ["command=/srv/nope: file /srv/nope does not exist"]),
    ],
)
def test_paths_of_an_isolated_daemon_are_checked(keys, found):
    lines = check(f"[uwsgi]\nattach-daemon2 = name=web,{keys}\n")
    assert [line.partition("web: ")[2].removeprefix("warning: ") for line in lines] == found


def test_missing_paths_that_a_hook_may_create_cause_a_warning():
    text = "[uwsgi]\nexec-asap = true\nattach-daemon2 = cmd=true,root=/nope,mounts=/no:/no\n"
    assert not any(problem.is_error for problem in find_problems(load_text(text), World()))
