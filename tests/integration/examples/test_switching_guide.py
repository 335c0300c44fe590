"""The recipes of "Coming from another supervisor" work as shown."""

from __future__ import annotations

import re
import shutil
import textwrap
from pathlib import Path

import pytest

from tests.support.guides import DOCS, HEALTHY, IsolatedShell, Step
from tests.support.hosts.images import build_image
from tests.support.masters import need, needs_root

pytestmark = [needs_root, pytest.mark.slow]

GUIDE = (DOCS / "switching.rst").read_text(encoding="utf-8")
SERVER = """#!/bin/sh
trap 'rm ready; exit 0' TERM
echo "web in ${PWD##*/} with $GREETING, and $(ulimit -n) files"
touch ready
sleep 1000 &
wait
"""
FILES = {
    "web/server": SERVER,
    "web/finish": '#!/bin/sh\necho "$1 $2" >finished\n',
    "web/data/check": "#!/bin/sh\ntest -e ready\n",
    "mail/run": '#!/bin/sh\n[ -n "$MAIL_HOST" ] || exit 0\nexec sleep 1000\n',
}
# Like with-contenv, this gives up the environment unless S6_KEEP_ENV is set.
KEEP = '[ "${S6_KEEP_ENV:-0}" != 0 ] || unset GREETING'
RUNIT = {
    "web/run": "#!/bin/sh\nexec chpst -o 99 ./server\n",
    "web/log/run": "#!/bin/sh\nexec svlogd .\n",
}
S6 = {
    "web/run": f"#!/bin/sh\n{KEEP}\nexec s6-softlimit -o 99 ./server\n",
    "web/log/run": "#!/bin/sh\nexec s6-log ./\n",
}
OUTPUT = "...web in web with hello, and 99 files"


@pytest.fixture
def shell(tmp_path):
    with IsolatedShell(tmp_path, {"GREETING": "hello"}) as shell:
        yield shell


def install(directory, files):
    write_programs(directory / "service", FILES | files)


def write_programs(directory, files):
    for name, text in files.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        path.chmod(0o755)


@pytest.mark.parametrize(
    ("program", "stop", "files"),
    [("runsvdir", "sv down", RUNIT), ("s6-svscan", "s6-svc -d", S6)],
    ids=["runit", "s6"],
)
def test_tree_runs_as_under_its_own_supervisor(shell, tmp_path, program, stop, files):
    need(shell.run(f"command -v {program}")[0] == 0, program)
    for directory in (tmp_path, tmp_path / "theirs"):
        install(directory, files)
    shell.check(Step(f"S6_KEEP_ENV=1 {program} theirs/service >/dev/null 2>&1 &"))
    shell.check(Step("theirs=theirs/service/web; test -e $theirs/ready", retry=True))
    shell.check(Step("cat $theirs/log/current", OUTPUT, retry=True))
    shell.check(Step(f"{stop} ./$theirs"))
    shell.check(Step("cat $theirs/finished", "0 0", retry=True))

    shell.run_guide("switching.rst")
    shell.check(Step("cat log/web.log", OUTPUT, retry=True))
    shell.check(Step("lowsuper status mail | grep -c 'stopped.* 0 *exit 0' || :", "1", retry=True))
    shell.check(HEALTHY)
    shell.check(Step("lowsuper stop -q web && cat service/web/finished", "0 0"))
    shell.check(Step("test ! -e service/web/ready"))


def test_notifyoncheck_must_be_removed(shell, tmp_path):
    need(shell.run("command -v s6-notifyoncheck")[0] == 0, "s6-notifyoncheck")
    install(tmp_path, {"web/run": "#!/bin/sh\nexec s6-notifyoncheck -d -3 3 ./server\n"})
    section = "[daemon:web]\nchdir = service/web\ncommand = ./run\nready = fd:3\n"
    (tmp_path / "old.ini").write_text(section)
    status, output = shell.run("lowsuper run old.ini -- true")
    assert status == 125
    assert "s6-supervise" in output


def find_ini(heading):
    """Return the first configuration below a heading of the guide."""
    section = GUIDE.partition(f"\n{heading}\n")[2]
    return textwrap.dedent(re.search(r"code-block:: ini\n((?:\n+    .*)+)", section)[1]) + "\n"


# Debian packages neither of these programs of s6-overlay.
OVERLAY = {
    "bin/s6-dumpenv": """#!/bin/bash
mkdir -p "$1"
for name in $(compgen -e); do printf %s "${!name}" >"$1/$name"; done
""",
    "bin/with-contenv": """#!/bin/sh
[ "${S6_KEEP_ENV:-0}" = 0 ] || exec "$@"
exec env -i PATH="$PATH" s6-envdir -f /run/s6/container_environment "$@"
""",
    "service/init/run": """#!/bin/sh
cd /run/s6/container_environment && cp "$(cat PASSWORD__FILE)" PASSWORD
""",
    "service/web/run": """#!/bin/sh
exec with-contenv sh -c 'echo "$GREETING $PASSWORD"; touch ready; exec sleep 1000'
""",
}


def test_variables_of_an_init_script_reach_the_services(shell, tmp_path):
    need(shutil.which("s6-envdir"), "s6-envdir")
    install(tmp_path, {})
    write_programs(tmp_path, OVERLAY)
    [hook] = re.findall("exec-asap = .*", GUIDE)
    keys = re.search("``(restart = .*)`` and ``(on_give_up = .*?)``", GUIDE).groups()
    text = find_ini("A runit or s6 service tree").replace("env = S6_KEEP_ENV=1", "")
    text = text.replace("[lowsuper]", f"[lowsuper]\n{hook}")
    text = text.replace("[daemon:web]", "[daemon:web]\nrequires = init")
    (tmp_path / "s6.ini").write_text("\n".join((text, "[daemon:init]", "type = oneshot", *keys)))
    shell.check(Step("export PATH=$PWD/bin:$PATH PASSWORD__FILE=$PWD/secret"))
    assert shell.run("lowsuper s6.ini")[0] != 0  # the secret is missing
    shell.check(Step("echo opensesame >secret; lowsuper run s6.ini -q -- true"))
    shell.check(Step("cat log/web.log", "...hello opensesame"))


APPLICATION = {
    "index.php": """<?php
touch("/srv/state/request");
while (isset($_GET["hold"]) && !file_exists("/srv/state/continue")) usleep(20000);
echo getenv("TOKEN"), "\\n";
""",
    "fpm.conf": """[global]
error_log = /srv/state/fpm.log
[www]
user = www-data
listen = 127.0.0.1:9000
pm = static
pm.max_children = 1
clear_env = no
""",
    "nginx.conf": """pid /run/nginx.pid;
error_log stderr;
events {}
http { access_log off; server { listen 8080; location / {
    include /etc/nginx/fastcgi_params;
    fastcgi_param SCRIPT_FILENAME /srv/index.php;
    fastcgi_pass 127.0.0.1:9000;
} } }
""",
    "bin/php-fpm": '#!/bin/sh\nexec /usr/sbin/php-fpm[0-9]* -y /srv/fpm.conf "$@"\n',
    "bin/nginx": '#!/bin/sh\nexec /usr/sbin/nginx -c /srv/nginx.conf "$@"\n',
    "bin/crond": '#!/bin/sh\nexec busybox crond -c /srv/crontabs "$@"\n',
}
# The recipe binds /dev/log, which must not be the host's.
PRIVATE_DEV = """mkdir /run/dev && mount -t tmpfs -o mode=755 dev /run/dev &&
cp -a /dev/{null,zero,urandom,fd,stdout,stderr} /run/dev && mount --bind /run/dev /dev"""


def test_shell_entry_point(shell, tmp_path):
    need(list(Path("/usr/sbin").glob("php-fpm[0-9]*")), "php-fpm")
    need(shutil.which("nginx"), "nginx")
    [line] = re.findall(r"``(exec lowsuper \S+)``", GUIDE)
    entry = f"#!/bin/sh\nexport TOKEN=made\n{line.replace('/etc/', '/srv/')}\n"
    files = {"entry.sh": entry, "app.ini": find_ini("A shell entry point")}
    write_programs(tmp_path / "srv", APPLICATION | files)
    shell.check(Step("mkdir srv/crontabs; mkdir -m 777 srv/state; chmod -R a+rX srv"))
    shell.check(Step(f"mount --bind srv /srv && {PRIVATE_DEV}"))
    shell.check(Step("PATH=/srv/bin:$PATH /srv/entry.sh >master.log 2>&1 & master=$!"))
    request = Step("curl -s 127.0.0.1:8080", "made", retry=True)
    shell.check(request)
    shell.check(Step("grep -q 'crond.*started, log level' master.log", retry=True))
    shell.check(Step("lowsuper -n app signal -q KILL php"))
    shell.check(Step("grep -c 'php: started' master.log", "2", retry=True))
    shell.check(request)

    shell.check(Step("rm /srv/state/request; curl -s '127.0.0.1:8080/?hold' >body & client=$!"))
    shell.check(Step("test -e /srv/state/request", retry=True))
    shell.check(Step("kill $master"))
    shell.check(Step("! (: </dev/tcp/127.0.0.1/8080)", "...", retry=True))
    shell.check(Step("touch /srv/state/continue; wait $client && wait $master && cat body", "made"))


COMPOSE = """services:
  db:
    image: app
    command: [sh, -c, "touch /shared/db; exec sleep 1000"]
    healthcheck: {test: [CMD, test, -e, /shared/db]}
    volumes: [./shared:/shared]
  tests:
    image: app
    command: [sh, -c, "test -e /shared/db && exit 7"]
    environment: [CODE=9]
    volumes: [./shared:/shared]
    depends_on: {db: {condition: service_healthy}}
"""


@pytest.mark.parametrize(("original", "status"), [("up --exit-code-from", 7), ("run", 9)])
def test_compose_service_gives_its_exit_status(shell, tmp_path, original, status):
    build_image(tmp_path / "image.tar")
    (tmp_path / "shared").mkdir()
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    recipe = GUIDE.partition(f"``docker compose {original} tests")[2]
    key, command = re.search(r"``(\w+ = \w+)``.*?``(lowsuper .*?)``", recipe, re.DOTALL).groups()
    shell.check(Step("export LOWSUPER_IMAGE_DIR=$PWD/images LOWSUPER_STATE_DIR=$PWD/state"))
    shell.check(Step("lowsuper convert --images compose.yaml >app.ini", "..."))
    shell.check(Step("sed -i 's,^image = .*,image = oci-archive:image.tar,' app.ini"))
    shell.check(Step(f"sed -i '/^.daemon:tests/a {key}' app.ini"))
    command = command.replace("FILE", "app.ini")
    code, output = shell.run(command.replace("COMMAND", "sh -c 'test -e /shared/db && exit $CODE'"))
    assert code == status, output


SCRIPT = """#!/bin/sh
echo started
setsid sleep 1000 &
sleep 0.2
echo $! >>servers
printf 'no newline: '
"""
CLIENT = """#!/bin/sh
sleep 1000 &
trap 'sleep 0.2; kill -0 $(tail -n 1 servers) && touch served; exit' TERM
touch trapped
wait
"""


@pytest.mark.parametrize("sleep", ["sleep", "busybox sleep"])
def test_script_keeps_its_servers(shell, tmp_path, sleep):
    entry = shell.run("lowsuper help type")[1]
    [command] = re.findall("command = /etc/rc.local.*", entry)
    [ready] = re.findall(r"ready = \S+", " ".join(entry.split()))
    command = command.replace("/etc/", "./").replace("sleep", sleep)
    write_programs(tmp_path, {"rc.local": SCRIPT, "client": CLIENT})
    (tmp_path / "lowsuper.ini").write_text(
        f"[lowsuper]\nedition = 2\n[daemon:rc]\n{command}\n{ready}\n"
        "[daemon:client]\ncommand = ./client\nrequires = rc\nstart = manual\n"
    )
    alive = "ps -o pid= -p $(paste -sd, servers)"
    shell.check(Step("lowsuper check --strict && lowsuper run -d master.log", "..."))
    for count, verb in enumerate(("wait", "restart"), 1):
        shell.check(Step(f"lowsuper {verb} -q rc && wc -l <servers", str(count)))
        shell.check(Step(f"test $({alive}) = $(tail -n 1 servers)"))
    shell.check(HEALTHY)
    shell.check(Step(f"lowsuper stop -q rc && ! {alive}"))
    shell.check(Step("lowsuper start -q rc client"))
    shell.check(Step("test -e trapped", retry=True))
    shell.check(Step(f"lowsuper shutdown -q && test -e served && ! {alive}"))
