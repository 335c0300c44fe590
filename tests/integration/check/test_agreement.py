"""`check` reports an error exactly when a start fails, and `apply` then stops nothing.

Each key that names a path or a program gets the usual mistakes, as the daemons of one file. That
file is checked, started and applied in each of the usual contexts.
"""

from __future__ import annotations

import json
import re
import shutil

import pytest

from tests.support.effort import slow_except
from tests.support.hosts.image_host import IMAGE, Host
from tests.support.hosts.jails import make_root
from tests.support.masters import needs_root
from tests.support.polling import attempts

pytestmark = needs_root

APP, ROOT, USER = "/run/app", "/run/root", "uid = 1234\ngid = 1235\n"
CONTEXTS = {  # the master's options, and the keys of each daemon
    "plain": ("", ""),
    "uid": ("", USER),
    "uid option": (f"{USER}chdir = {APP}\n", ""),
    "chdir key": ("", f"{USER}chdir = {APP}\n"),
    "chdir option": (f"chdir = {APP}\n", USER),
    "private_tmp": (f"chdir = {APP}\n", "private_tmp = true\n"),
    "root": ("", f"{USER}root = {ROOT}\nchdir = {APP}\n"),
    "image": ("", f"{USER}image = {IMAGE}\nmounts = {APP}:{APP}\nchdir = {APP}\n"),
    "jail": (f"namespace = {ROOT}\nchdir = {APP}\n", USER),
}
SCRIPT = "exec sleep $1\n"
FILES = {
    "ok": (f"#!/bin/sh\n{SCRIPT}", 0o755),
    "text": ("A=b\n", 0o644),
    "secret": ("A=b\n", 0o600),
    "shared": ("A=b\n", 0o666),
    "private": (f"#!/bin/sh\n{SCRIPT}", 0o700),
    "unreadable": (f"#!/bin/sh\n{SCRIPT}", 0o711),
    "dos": (f"#!/bin/sh\r\n{SCRIPT}", 0o755),
    "bare": (SCRIPT, 0o755),
    "orphan": (f"#!/missing/sh\n{SCRIPT}", 0o755),
    "locked-out": (f"#!{APP}/closed/sh\n{SCRIPT}", 0o755),
    "closed/ok": (f"#!/bin/sh\n{SCRIPT}", 0o755),
}
COMMON = (f"{APP}/missing", f"{APP}/missing/x", f"{APP}/text/x", f"{APP}/dangling", f"{APP}/open")
PROGRAMS = (*COMMON, *(f"{APP}/{name}" for name in FILES), "./ok", "sleep", "missing", "/tmp/ok")
INPUTS = (*COMMON, "text", *(f"{APP}/{name}" for name in ("text", "secret", "shared", "bare")))
OUTPUTS = (*COMMON[1:3], f"{APP}/open", f"{APP}/open/new{{id}}", f"{APP}/closed/new{{id}}")
DIRECTORIES = (*COMMON, f"{APP}/text", f"{APP}/closed", "open", "/tmp/directory")
PIDFILES = (*OUTPUTS, f"{APP}/replaced")  # a link of its own, since the pidfile takes its place
NOT_NEEDED_TO_START = (
    "reload_command",
    "stop_command",
    "post_stop",
    "on_failure",
    "touch",
    "watch",
)
MISTAKES = [
    *(f"command = {each} {{seconds}}" for each in (*PROGRAMS, f"{APP}/dynamic")),
    *(f"command = {APP}/{each} {{seconds}} </dev/null" for each in ("ok", "missing", "text")),
    *(f"pre_start = {each} 0" for each in (f"{APP}/missing", f"{APP}/private", "./ok")),
    *(f"chdir = {each}" for each in DIRECTORIES),
    *(f"envfile = {each}" for each in (*INPUTS, f"-{APP}/missing")),
    *(f"expand_file = {each}\nenv_expand = B=$A" for each in (f"{APP}/missing", "text")),
    *(f"{key} = {each}" for key in ("log", "log_stderr") for each in OUTPUTS),
    *(f"listen = {each}" for each in OUTPUTS[:4]),
    *(f"tty = {each}" for each in (*COMMON[::2], f"{APP}/shared")),
    *(f"{key} = {APP}/missing/x" for key in NOT_NEEDED_TO_START),
]
AWAITED = [  # these starts are complete only when the process has become ready
    *(f"ready = exec:{APP}/{each} 0" for each in ("ok", "missing", "text", "private", "orphan")),
    *(f"ready = exec:{each} 0" for each in ("./ok", "sleep", "missing")),
    # On a busy host, the failing checks would end the daemon before the others have settled.
    *(f"health = {kind}:{APP}/missing\nhealth_every = 1h" for kind in ("exec", "unix")),
    *(f"daemonize = true\npidfile = {each}" for each in PIDFILES),
]
PRIVILEGED = [
    *(f"mounts = {each}:{APP}/open" for each in (f"{APP}/missing", f"{APP}/text", f"{APP}/closed")),
    *(f"mounts = {APP}/open:{each}" for each in (f"{APP}/text", f"{APP}/text/x", "/new{id}")),
    *(f"netns = {APP}/{each}" for each in ("missing", "text")),
]
ON_THE_HOST = [
    *(f"credential = c:{each}" for each in (*COMMON[::2], f"{APP}/secret", f"{APP}/shared")),
    *(f"root = {each}" for each in (ROOT, f"{APP}/missing", f"{APP}/text", f"{APP}/open")),
]


def list_mistakes(context):
    privileged = [] if context == "uid option" else PRIVILEGED
    on_the_host = ON_THE_HOST if context in ("plain", "uid") else []
    awaited = [x for x in AWAITED if context != "image" or "pidfile" not in x]  # a conflict
    return [*MISTAKES, *awaited, *privileged, *on_the_host]


def render(context, mistakes, seconds):
    options, keys = CONTEXTS[context]
    sections = [options]
    for number, lines in enumerate(mistakes):
        command = "" if lines.startswith("command") else "command = /bin/sleep {seconds}\n"
        own = re.sub("chdir.*\n", "", keys) if lines.startswith("chdir") else keys
        section = f"[daemon:d{{id}}]\nrestart = never\n{own}{command}{lines}\n"
        sections.append(section.format(id=number, seconds=1000 if lines in AWAITED else seconds))
    return "".join(sections)


@pytest.fixture
def host(tmp_path):
    app = make_root(tmp_path / "root") / APP[1:]
    for name, mode in (("open", 0o777), ("closed", 0o700)):
        (app / name).mkdir(parents=True)
        (app / name).chmod(mode)
    for name, (text, mode) in FILES.items():
        (app / name).write_text(text)
        (app / name).chmod(mode)
    for name in ("dangling", "replaced"):
        (app / name).symlink_to("missing")
    (app / "closed/sh").symlink_to("/bin/sh")
    shutil.copy("/bin/sleep", app / "dynamic")  # its dynamic linker is only on the host
    with Host(tmp_path) as shell:
        shell.output(f"cp -a root {ROOT}; cp -a {ROOT}{APP} {APP}; chmod 755 .")
        shell.output(f"mkdir {ROOT}/dev; mknod -m 666 {ROOT}/dev/null c 1 3")
        yield shell


def read_status(host):
    _, text = host.run("lowsuper status --json")
    return (
        {each["name"]: each for each in json.loads(text).get("daemons", ())} if "{" in text else {}
    )


def has_ended(daemon):
    return daemon["run"] and daemon["state"] in ("failed", "stopped")


def has_failed_probe(daemon):
    return "not ready: " in daemon["words"]


def start(host, text, is_settled):
    """Start a master on a file that it can still read after it has changed its user."""
    host.write(text)
    host.output("cp app.ini /run; lowsuper /run/app.ini >>log 2>&1 & master=$!")
    host.wait("test -S /run/lowsuper/app.sock")
    daemons = {}

    def describe_failure():
        return f"not settled: {[x for x in daemons.values() if not is_settled(x)]}"

    for _ in attempts(describe_failure, interval=0.2):  # each attempt starts a client
        if (daemons := read_status(host)) and all(map(is_settled, daemons.values())):
            break
    return daemons


@pytest.mark.slow
@pytest.mark.parametrize(
    "context", slow_except(CONTEXTS, "uid", "uid option", "private_tmp", "root", "image", "jail")
)
def test_check_start_and_apply_agree(host, context):
    mistakes = list_mistakes(context)
    if context == "image":
        host.build(Cmd=["true"])
        host.output(f"lowsuper image pull {IMAGE}")

    def select(names):
        return {mistakes[int(name[1:])] for name in names}

    def is_settled(daemon):
        is_probed = daemon["ready"] or has_failed_probe(daemon)
        return has_ended(daemon) or (is_probed and select([daemon["name"]]) <= {*AWAITED})

    host.write(render(context, mistakes, 0))
    problems = json.loads(host.output("lowsuper check --json app.ini", 78))["problems"]
    errors = [each["daemon"] for each in problems if each["severity"] == "error"]
    assert all(errors), problems
    assert 0 < len(errors) == len(set(errors)) < len(mistakes)

    daemons = start(host, render(context, mistakes, 0), is_settled)
    host.output("kill $master; wait $master; true")
    assert select(x for x, each in daemons.items() if each["state"] == "failed") == select(errors)

    # A probe that cannot be executed is retried without a limit, so it is only worth a warning.
    warned = select(x["daemon"] for x in problems if x["key"] == "ready")
    assert warned
    assert select(x for x, each in daemons.items() if has_failed_probe(each)) == warned

    # To save starts, a running daemon gets only every third mistake, and one for each key.
    by_key = {x["key"]: x["daemon"] for x in problems if x["severity"] == "error"}
    names = sorted({*sorted(errors)[::3], *by_key.values()})
    broken = [mistakes[int(name[1:])] for name in names]
    healthy = render(context, [""] * len(broken), 1000)
    before = start(host, healthy, lambda each: each["ready"])
    host.write(render(context, broken, 1000))
    refused = set(re.findall(r"error: (d\d+)", host.output("cp app.ini /run; lowsuper apply", 1)))
    assert refused == set(before)
    assert [x["pid"] for x in read_status(host).values()] == [x["pid"] for x in before.values()]
    host.output("kill $master; wait $master")


@pytest.mark.parametrize("dependency", ["ready = exec:true\n", "type = oneshot\n"])
def test_dependency_may_repair_only_if_it_runs_again(host, dependency):
    def configure(version, mistakes):
        command = "true" if "oneshot" in dependency else "sleep 1000"
        first = f"[daemon:first]\ncommand = {command}\nenv = V={version}\n{dependency}"
        return render("plain", [f"{each}\nrequires = first" for each in mistakes], 1000) + first

    before = start(host, configure(1, ["", ""]), lambda x: x["ready"] or x["state"] == "done")
    mistakes = ["command = missing", f"envfile = {APP}/missing"]
    host.write(configure(1, mistakes))
    assert host.output("lowsuper check app.ini").count("warning: d") == 2
    assert host.output("cp app.ini /run; lowsuper apply", 1).count("error: d") == 2
    assert [x["pid"] for x in read_status(host).values()] == [x["pid"] for x in before.values()]

    host.write(configure(2, mistakes))
    assert host.run("cp app.ini /run; lowsuper apply")[1].count("warning: d") == 2
    host.output("kill $master; wait $master; true")
