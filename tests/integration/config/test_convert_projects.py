"""Run converted Procfiles and Compose files, and compare them with Honcho and Docker Compose."""

from __future__ import annotations

import json
import os
import random
import re
import shlex
import signal
import subprocess
import sys
import tarfile

import pytest

from lowsuper.convert.command import convert, convert_with_losses
from tests.support.effort import times
from tests.support.guides import IsolatedShell, Step
from tests.support.hosts.image_host import Host
from tests.support.hosts.images import build_image, require
from tests.support.masters import DAEMONS, DEADLINE, cmdline_of, needs_root, wait_text
from tests.support.polling import wait_until
from tests.support.programs.other_supervisors import find_other, running, take

SHOW = DAEMONS / "show.py"
COMPOSE = os.environ.get("TEST_DOCKER_COMPOSE")
USE_ARCHIVE = "sed s,docker://docker.io/library/app,oci-archive:app.tar,"
LITERALS = ["a", " ", "%d", "%(x)s", "@(y)", "#", ";", "=", "é", "*", "'", '"', "\\", "`", "{", ","]
SHELL_WORDS = ["$V0", '"$V1"', "${V2:-d e}", "$PORT", "'$(V0)'", "$(pwd)", "~", r"a\ b", "50%"]
HONCHO_VALUES = ["x", "", "'a b'", r'"a\nb"', "a # note", "a#b", "$V0", r"'a\tb'", "'a'b", "u:/?=1"]
REFERENCES = ["$V0/", "${V1}", "${V2:-d e}", "${V3-${V0}}", "${V1:+on}", "$$", "$$(V0)", "$NONE/"]
COMPOSE_WORDS = [*REFERENCES, "'$V0'", '"${V1} x"', r"a\ b", '""', r"a\tb", "*", "%d", "a#b", "\n"]
COMPOSE_VALUES = ["x", "", "a b", r'"a\nb"', "a # note", "${V0}y", "'$V0'", r'"\$V0"', "*", "a#b"]


def random_text(rng, pieces, separator=""):
    return separator.join(rng.choices(pieces, k=rng.randint(1, 5)))


def random_dotenv(rng, prefix, values):
    return "".join(f"{prefix}{number}={rng.choice(values)}\n" for number in range(4))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(times(4)))
def test_generated_procfile_matches_honcho(masters, seed):
    rng, directory = random.Random(seed), masters.directory
    names = [f"p{number}" for number in range(5)]
    lines = []
    for name in names:
        prefix = rng.choice(["", "", "V1=own ", "cd / && exec "])
        words = rng.choice(["plain", *[random_text(rng, SHELL_WORDS, " ")] * 3])
        literal = shlex.quote(random_text(rng, LITERALS))
        lines.append(f"{name}: {prefix}{SHOW} {directory}/{name} {words} {literal}\n")
    (directory / "Procfile").write_text("".join(lines))
    port = "PORT=7000\n" if seed & 1 else ""
    (directory / ".env").write_text(random_dotenv(rng, "V", HONCHO_VALUES) + port)
    text, losses = convert_with_losses(str(directory / "Procfile"))
    assert not losses
    env = {"V0": "outer", "V1": "outer"} | ({"PORT": "8123"} if seed & 2 else {})
    with running(find_other("honcho"), "start", cwd=directory, env=env):
        expected = take(directory, names)
    masters.start(text, env=env)
    assert take(directory, names) == expected


def test_control_key_gives_the_exit_behavior_of_honcho(masters):
    directory = masters.directory
    (directory / "Procfile").write_text("web: sleep 1000\njob: echo run >>runs; exit 3\n")
    with running(find_other("honcho"), "start", cwd=directory) as honcho:
        status = honcho.wait(DEADLINE)
    master = masters.begin(convert(str(directory / "Procfile")) + "control = true\n")
    assert master.wait() == status == 3
    assert (directory / "runs").read_text() == "run\nrun\n"


def random_service(rng, output):
    program = [str(SHOW), str(output)]
    line = random_text(rng, COMPOSE_WORDS, " ") + rng.choice(["", "", " && b", " 2>x", " #c\nd"])
    pieces = [*LITERALS, *REFERENCES, "\n"]
    words = [random_text(rng, pieces) for _ in range(3)]
    service = rng.choice(
        [
            {"entrypoint": [], "command": f"{shlex.join(program)} {line}"},
            {"entrypoint": [], "command": program + words},
            {"entrypoint": program, "command": line},
            {"entrypoint": shlex.join(program), "command": words},
        ]
    )
    names = rng.sample(["A", "B", "F0", "V2", "V3"], 3)
    values = {name: rng.choice([None, random_text(rng, pieces)]) for name in names}
    entries = [name if value is None else f"{name}={value}" for name, value in values.items()]
    service["environment"] = rng.choice([values, entries])
    return service | {"image": "unused"} | rng.choice([{}, {"env_file": "service.env"}])


@pytest.mark.skipif(not COMPOSE, reason="on demand: TEST_DOCKER_COMPOSE=/path/to/docker-compose")
@pytest.mark.parametrize("seed", range(times(10)))
def test_generated_project_matches_compose_config(masters, seed):
    rng, directory = random.Random(seed), masters.directory
    names = [f"s{number}" for number in range(8)]
    for file, selected in (("compose.yaml", names), ("compose.override.yaml", names[:3])):
        services = {name: random_service(rng, directory / name) for name in selected}
        # In a three-way merge, Compose wrongly skips an entry that equals one in the first layer.
        if file == "compose.yaml":
            services[selected[-1]]["extends"] = selected[-2]
        (directory / file).write_text(json.dumps({"services": services}))
    (directory / ".env").write_text(random_dotenv(rng, "V", COMPOSE_VALUES))
    (directory / "service.env").write_text(random_dotenv(rng, "F", COMPOSE_VALUES) + "V1\n")
    env = {f"V{rng.randrange(4)}": rng.choice(["", "from caller"])}
    env["PATH"] = os.path.dirname(sys.executable)  # a wrapper script could add variables
    command = [COMPOSE, "--project-name", "test", "config", "--format", "json"]
    output = subprocess.check_output(command, cwd=directory, env=env, text=True)
    expected = json.loads(output.replace("$$", "$"))["services"]
    masters.start(convert(str(directory / "compose.yaml")), env=env)
    for name, actual in take(directory, names).items():
        service = expected[name]
        assert actual["argv"] == [*service["entrypoint"], *(service["command"] or ())][1:], name
        variables = {key: text for key, text in service["environment"].items() if text is not None}
        for key in ("PATH", "LC_CTYPE"):
            actual["env"].pop(key, None)
        assert actual["env"] == variables, name


def test_service_gets_only_its_variables_as_they_are_at_the_start(masters):
    directory = masters.directory
    (directory / "compose.yaml").write_text(f"""
services:
  web:
    command: {SHOW} web $OPTIONS "$STAGE"
    environment: [PASSED, MISSING, "URL=db://${{DB:-local}}"]
    env_file: web.env
    healthcheck: {{test: 'echo "$STAGE $$URL" >probed'}}
""")
    text = convert(str(directory / "compose.yaml"))
    (directory / ".env").write_text("OPTIONS=-a '* b'\nSTAGE=live\nPASSED=1\nPRIVATE=1\n")
    (directory / "web.env").write_text('NOTE="$STAGE\\n" # comment\n')
    masters.start(text, env={"STAGE": "a test", "OUTER": "1"})
    web = take(directory, ["web"])["web"]
    assert web["argv"] == ["web", "-a", "* b", "a test"]
    assert web["env"].items() >= {"PASSED": "1", "URL": "db://local", "NOTE": "a test\n"}.items()
    assert not web["env"].keys() & {"MISSING", "PRIVATE", "OUTER", "STAGE"}
    wait_text(directory / "probed", "a test db://local\n")


@pytest.mark.slow
@needs_root
def test_services_run_in_their_image_with_a_shared_volume(tmp_path):
    script = 'IFS=,; echo "$*" >/data/arguments'
    build_image(tmp_path / "app.tar", Entrypoint=["sh", "-c", script, "sh"])
    (tmp_path / ".env").write_text("WORDS=a b\n")
    (tmp_path / "compose.yaml").write_text("""
services:
  writer: {image: app, command: --mode=1 $WORDS, volumes: ["data:/data"]}
  reader:
    image: app
    entrypoint: [sh, -c]
    command: ["cat /in/arguments >/out/copy"]
    volumes: ["data:/in:ro", "./out:/out"]
    depends_on: {writer: {condition: service_completed_successfully}}
""")
    with IsolatedShell(tmp_path, {"LOWSUPER_IMAGE_DIR": "/run/images"}) as shell:
        command = "lowsuper convert --images --accept-losses compose.yaml"
        shell.check(Step(f"{command} | {USE_ARCHIVE} >app.ini", "..."))
        shell.check(Step("lowsuper check app.ini && lowsuper app.ini --exit-when-done", "..."))
    assert (tmp_path / "out/copy").read_text() == "--mode=1,a,b\n"


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize(
    ("option", "start"),
    [("-c listen_addresses=", 'exec "$@"'), ("--skip-networking", '"$@"; exit')],
    ids=["exec", "no-exec"],
)
def test_database_is_ready_only_after_its_initialization(tmp_path, option, start):
    files = {
        "/bin/docker-entrypoint.sh": f"#!/bin/bash\ntemporary {option}; {start}",
        "/bin/temporary": "#!/bin/sh\ntouch /tmp/socket /out/initializing\n"
        "until test -e /out/go; do sleep 0.05; done",
        "/bin/postgres": "#!/bin/sh\nexec sleep 1000",
        "/bin/pg_isready": "#!/bin/sh\ntest $# = 0 && test -e /tmp/socket",
        "/bin/bash": {"type": tarfile.SYMTYPE, "linkname": require("bash")},
    }
    (tmp_path / "compose.yaml").write_text("""
services:
  db: {image: app, volumes: ["/run/out:/out"], healthcheck: {test: [CMD, pg_isready]}}
""")
    with Host(tmp_path) as host:
        host.build("bash", files=files, Entrypoint=["docker-entrypoint.sh"], Cmd=["postgres"])
        command = "lowsuper convert --images --accept-losses compose.yaml"
        host.output(f"{command} | {USE_ARCHIVE} >app.ini")
        host.output("lowsuper app.ini >>log 2>&1 & master=$!")
        host.wait("test -e /run/out/initializing")
        host.output("sleep 1.5")  # longer than the pause between probes, none of which may pass
        host.output("lowsuper is-ready db", status=3)
        host.output("touch /run/out/go")
        host.wait("lowsuper is-ready db")
        host.stop()


@pytest.mark.slow_matrix
@pytest.mark.parametrize(
    ("condition", "argument"),
    [("{T}/flag", ""), ("!{T}/flag", ""), ("{T}/flag", "$MORE")],
    ids=["exists", "negated", "template"],
)
def test_advice_on_an_unmet_condition_skips_the_daemon(masters, condition, argument):
    flag = masters.directory / "flag"
    if is_negated := condition.startswith("!"):
        flag.touch()
    unit = masters.directory / "web.service"
    unit.write_text(
        f"[Unit]\nConditionPathExists={condition.format(T=masters.directory)}\n"
        f"[Service]\nRestart=always\nExecStart=/bin/sleep 1000 {argument}\n"
    )
    text, [loss] = convert_with_losses(str(unit))
    form = re.search("command = .*PROGRAM", loss)[0].replace("PATH", str(flag))
    text = re.sub("(?m)^pre_start = .*", "no_restart_codes = 99", text)
    text = re.sub("(?m)^success_codes = ", r"\g<0>99 ", text)
    master = masters.begin(re.sub("(?m)^command = ", form.removesuffix("PROGRAM"), text))
    master.wait_event("DaemonCompleted", name="web")
    assert masters.run("is-healthy").returncode == 0
    if is_negated:
        flag.unlink()
    else:
        flag.touch()
    assert masters.run("start", "web").returncode == 0
    pid = master.wait_started("web")
    wait_until(lambda: cmdline_of(pid).startswith("/bin/sleep"), "the program is not executed")


@pytest.mark.parametrize("domain", ["auto", "shim"])
def test_forking_unit_without_a_pidfile_ends_with_its_server(masters, domain):
    pids = masters.directory / "pids"
    script = masters.directory / "start"
    script.write_text(f"setsid sleep 1000 &\necho $! >>{pids}\n")
    unit = masters.directory / "game.service"
    unit.write_text(f"[Service]\nType=forking\nRestart=always\nExecStart=/bin/sh {script}\n")
    text = convert(str(unit)).replace("[lowsuper]", f"[lowsuper]\nkill-domain = {domain}", 1)
    masters.begin(f"{text}[daemon:other]\ncommand = sleep 1000\n")
    wait_text(pids, "\n")
    assert masters.run("wait", "game").returncode == 0
    [server] = pids.read_text().split()
    os.kill(int(server), signal.SIGKILL)
    wait_until(lambda: len(pids.read_text().split()) == 2, "the server is not started again")


@pytest.mark.slow
@needs_root
def test_suite_gets_fresh_data_that_survives_a_restart(tmp_path):
    script = "echo >>/data/starts; wc -l </data/starts >>/out/counts; touch /tmp/up; exec sleep 99"
    (tmp_path / "data").mkdir()
    (tmp_path / "compose.yaml").write_text("""
services:
  cache:
    image: redis
    network_mode: none
    volumes: ["./data:/data", "/run/out:/out"]
    tmpfs: /scratch
    healthcheck: {test: "test -e /tmp/up && test -k /scratch"}
""")
    with Host(tmp_path) as host:
        host.build_cached("wc", Cmd=["sh", "-c", script])
        use_archive = USE_ARCHIVE.replace("library/app", "library/redis")
        host.output(f"lowsuper convert --tests compose.yaml | {use_archive} >app.ini")
        host.output("lowsuper run app.ini -- sh -c 'lowsuper restart cache && lowsuper wait cache'")
        host.output("lowsuper run app.ini -- true")
        assert host.output("cat /run/out/counts").split() == ["1", "2", "1"]
    assert not list((tmp_path / "data").iterdir())
