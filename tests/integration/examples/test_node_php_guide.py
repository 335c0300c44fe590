"""The guide for Node and PHP works as shown, with real Node, php-fpm and nginx."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.support.guides import DOCS, IsolatedShell, Step, add_health_checks, parse_guide
from tests.support.masters import need, needs_root

pytestmark = [needs_root, pytest.mark.slow]

GUIDE = (DOCS / "node-php.rst").read_text(encoding="utf-8")
NODE_PART, PHP_PART = GUIDE.split("\nphp-fpm behind nginx\n")
API = "curl -s http://127.0.0.1:3000/"
SHOP = "curl -s http://127.0.0.1:8080/"

SERVER = """require("http").createServer((request, response) => {
  response.statusCode = STATUS;
  response.end("api VERSION\\n");
}).listen(process.env.PORT);
"""
INDEX = """<?php
if (isset($_GET["hold"])) {
    touch("/srv/state/request");
    while (!file_exists("/srv/state/continue")) usleep(20000);
}
http_response_code(STATUS);
echo "shop VERSION\\n";
"""
# Like Laravel's, the worker finishes its job after SIGTERM. Its queue is always full.
ARTISAN = """<?php
function record($text) { file_put_contents("/srv/state/events", "$text VERSION\\n", FILE_APPEND); }
if ($argv[1] == "migrate") exit(0);
if ($argv[1] == "schedule:run") exit(record("scheduled"));
pcntl_async_signals(true);
pcntl_signal(SIGTERM, fn () => record("signaled"));
if (@unlink("/srv/state/job")) {
    record("began");
    while (!file_exists("/srv/state/continue")) usleep(20000);
    record("finished");
}
record("batch");
exit(count(file("/srv/state/events")) % 2 ? 0 : 12);
"""
FILES = {"api": {"server.js": SERVER}, "shop": {"public/index.php": INDEX, "artisan": ARTISAN}}


@pytest.fixture
def srv(tmp_path):
    """The applications that the guide assumes. Version 3 of each responds with errors."""
    srv = tmp_path / "srv"
    for name, files in FILES.items():
        for version, status in (("v1", "200"), ("v2", "200"), ("v3", "500")):
            for file, text in files.items():
                path = srv / name / "releases" / version / file
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text.replace("VERSION", version).replace("STATUS", status))
        (srv / name / "current").symlink_to("releases/v1")
    (srv / "state").mkdir()
    (srv / "state").chmod(0o777)
    return srv


@pytest.fixture
def shell(tmp_path, srv):
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step(f"chmod -R a+rX srv && mount --bind {shlex.quote(str(srv))} /srv"))
        yield shell


def follow_node_part(shell):
    need(shell.run("command -v node")[0] == 0, "node")
    for step in add_health_checks([*parse_guide(NODE_PART)], "curl"):
        shell.check(step)


def follow_php_part(shell):
    installed = sorted(Path("/usr/sbin").glob("php-fpm*"))
    need(installed, "php-fpm")
    need(Path("/usr/sbin/nginx").exists(), "nginx")
    shell.check(Step("mount -t tmpfs tmpfs /var/lib/nginx"))
    text = re.sub(r"/usr/sbin/php-fpm\S+", str(installed[-1]), PHP_PART)
    for step in add_health_checks([*parse_guide(text)], "curl|lowsuper apply"):
        shell.check(step)


def deploy(name):
    return f"lowsuper apply --quiet --release releases/{name}"


def wait_event(shell, text, count=1):
    shell.check(Step(f"test $(grep -c '{text}' /srv/state/events) -ge {count}", retry=True))


def test_pm2_tables(shell, srv):
    follow_node_part(shell)
    table = GUIDE.partition("\npm2 setting")[2].replace("/etc/", "/srv/")
    settings, job = (re.findall(r"``(\w+ = .*?)``", x) for x in table.split("cron_restart"))
    settings.remove("restart = never")  # it would make two others ineffective
    settings += re.findall(r"health = exec:awk .*", (DOCS / "troubleshooting.rst").read_text())
    (srv / "api.env").write_text("TOKEN=secret\n")
    (srv / "api/src/tmp").mkdir(parents=True)
    with (srv / "api/lowsuper.ini").open("a") as file:
        print(*settings, "[daemon:nightly]", *job, sep="\n", file=file)
    shell.check(Step("lowsuper check --strict", "... no errors, no warnings"))
    shell.check(Step("lowsuper apply --quiet && lowsuper start nightly --quiet"))
    shell.check(Step("lowsuper exec api-2 -- printenv NODE_APP_INSTANCE TOKEN", "1 secret"))
    commands = re.findall(r"``(lowsuper .*?)``", NODE_PART.partition("pm2 command")[2])
    start, shutdown, *others = commands
    for command in (*others, API, shutdown, start, "lowsuper wait api", API):
        shell.check(Step(command, "..."))


def test_replacement_for_pm2_reload_deploys_a_switched_link(shell):
    follow_node_part(shell)
    row = re.search(r"^reload .*\n(?: .*\n)*", NODE_PART, re.MULTILINE)[0]
    commands = re.findall(r"``(lowsuper .*?)``", row)
    shell.check(Step("ln -sfn releases/v1 current"))
    shell.check(Step(f"{commands[0]} --quiet && {API}", "api v2"))
    shell.check(Step(f"{commands[-1]} --quiet && {API}", "api v1"))


def test_smoke_test_for_node(shell, srv):
    follow_node_part(shell)
    file = srv / "api/lowsuper.ini"
    file.write_text(f"{file.read_text()}[daemon:smoke]\nstart_timeout = 10s\n")
    shell.check(Step(f"! {deploy('v3')}", "...500...still names releases/v2..."))
    (srv / "api/releases/v3/server.js").write_text("require('missing-module')")
    shell.check(Step(f"! {deploy('v3')}", "...missing-module..."))
    shell.check(Step(f"lowsuper diff && lowsuper is-healthy && {API}", "no changes healthy api v2"))


def test_php_site(shell, srv):
    follow_php_part(shell)
    wait_event(shell, "batch v2", 3)
    shell.check(Step("lowsuper is-healthy && lowsuper start scheduler --quiet", "healthy"))
    wait_event(shell, "scheduled v2")

    # A release whose pages work but whose worker fails is undone.
    (srv / "shop/releases/v1/artisan").write_text('<?php exit($argv[1] == "migrate" ? 0 : 1);')
    shell.check(Step(f"! {deploy('v1')} && {SHOP}", "...queue... shop v2"))

    # A reload refuses a file with an error.
    for name, file in (("php", "fpm.conf"), ("nginx", "nginx.conf")):
        reload = f"cp {file} good && echo 'typo = 1' >>{file} && ! lowsuper reload {name}"
        shell.check(Step(f"{reload} && mv good {file} && {SHOP}", "... shop v2"))

    # A reload and a stop let a request finish, and the stop also a job.
    hold = f"rm -f /srv/state/{{request,continue}}; {SHOP}?hold >response & client=$!"
    release = "touch /srv/state/continue; wait $client; cat response"
    shell.check(Step(hold))
    shell.check(Step("test -e /srv/state/request", retry=True))
    shell.check(Step("lowsuper reload --quiet php nginx"))
    shell.check(Step("grep -q 'Reloading in progress' master.log", retry=True))
    shell.check(Step(f"{release}; {SHOP}", "shop v2 shop v2"))
    shell.check(Step(f"{hold}; touch /srv/state/job"))
    shell.check(Step("test -e /srv/state/request", retry=True))
    wait_event(shell, "began")
    shell.check(Step("lowsuper stop --quiet --no-block php queue"))
    shell.check(Step("grep -q 'Finishing' master.log", retry=True))
    wait_event(shell, "signaled")
    shell.check(Step(release, "shop v2"))
    wait_event(shell, "finished")


def test_deployment_beside_another_site(shell):
    follow_node_part(shell)
    follow_php_part(shell)
    # Like the unit, run both sites from copies of their files.
    for name in FILES:
        shell.check(
            Step(f"cd /srv/{name} && lowsuper shutdown -q && cp lowsuper.ini /run/{name}.ini")
        )
        shell.check(Step(f"(cd / && lowsuper run /run/{name}.ini -d /run/{name}.log)"))
        shell.check(Step(f"lowsuper start --all --quiet -n {name}"))
    shell.check(Step(f"! {deploy('v1')} && readlink current", "... releases/v2"))
    line = re.search(r"``(export .*?)``", PHP_PART)[1].replace("/etc/lowsuper", "/run")
    shell.check(Step(f"{line} && {deploy('v1')} && {SHOP}", "shop v1"))
    shell.check(Step("lowsuper exec queue -- pwd", "/srv/shop/releases/v1"))
    shell.check(Step(f"! {deploy('v3')} && {SHOP} && {API}", "... shop v1 api v2"))


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_reload_fails_with_a_pool_that_cannot_start(shell, srv, is_busy):
    follow_php_part(shell)
    # Each reload_command tests the file first, because an error would end php-fpm, and nginx would
    # only log it. The sleep gives php-fpm a moment to handle the signal.
    (reload,) = re.findall(r"\$ (lowsuper reload php.*)", PHP_PART)
    file = srv / "shop/fpm.conf"
    good = file.read_text()
    pool = good.partition("[shop]")[2].replace("/run/", "/run/missing/")
    file.write_text(f"{good}[admin]{pool}")
    if is_busy:
        shell.check(Step(f"{SHOP}?hold >/dev/null &"))
        shell.check(Step("test -e /srv/state/request", retry=True))
        shell.check(Step("(sleep 4; touch /srv/state/continue) &"))
    shell.check(Step(f"! ({reload})", "curl: ... 502"))
    shell.check(Step("lowsuper logs php", ".../run/missing/...", retry=True))
    file.write_text(good)
    shell.check(Step(f"lowsuper start php --quiet && {SHOP}", "shop v2", retry=True))


def test_application_with_several_scripts(shell, srv):
    follow_php_part(shell)
    shell.check(Step("cd current/public && mkdir -m 755 admin uploads"))
    for name in ("login.php", "admin/index.php", "uploads/file.php", ".env"):
        shell.check(Step(f"""echo '<?php echo "{name}";' >{name} && chmod 644 {name}"""))
    shell.check(Step(f"{SHOP}login.php", "...404..."))
    locations = re.search(r"    index index.php;\n(?: .*\n)+", PHP_PART)[0]
    file = srv / "shop/nginx.conf"
    file.write_text(file.read_text().partition("location")[0] + locations + "}}\n")
    shell.check(Step("lowsuper restart nginx --quiet"))
    pages = {
        "login.php": "login.php",
        "admin/": "admin/index.php",
        "a/post": "shop v2",
        "": "shop v2",
    }
    for path, text in pages.items():
        shell.check(Step(SHOP + path, text))
    for path in ("uploads/file.php", "missing.php", "login.php/x.php", ".env"):
        shell.check(Step(SHOP + path, "...404..."))
