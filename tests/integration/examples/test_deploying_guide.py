"""The Deploying guide works as shown, and its setup survives bad releases under load."""

from __future__ import annotations

import re
import shutil
from itertools import takewhile
from pathlib import Path

import pytest

from tests.support.guides import DOCS, IsolatedShell, Step, add_health_checks, parse_guide
from tests.support.masters import need, needs_root

pytestmark = needs_root

GET = "curl -s http://127.0.0.1:8000/"
DEPLOY = "lowsuper apply --release"
# The guide of 1.8.0 used this script, which users have copied.
SCRIPT = """
deploy() { ln -sfn "$1" next && mv -T next current && lowsuper apply --quiet --timeout 10m; }
previous=$(readlink current)
deploy "releases/$1" || { deploy "$previous"; exit 1; }
"""
# The guide of 0.5.0 used this script with `chdir = current`.
ROLLING_SCRIPT = """set -e
ln -sfn "releases/$1" next && mv -T next current
lowsuper wait migrate --stopped --quiet    # in case an earlier deployment was interrupted
lowsuper start migrate --quiet
lowsuper restart --rolling web api --quiet
"""
API = """
[daemon:api]
chdir = current
command = uvicorn --fd 3 --lifespan off --interface wsgi app:wsgi
listen = 127.0.0.1:8001
ready = log:Uvicorn running
requires = migrate
overlap = true
min_uptime = 1s
"""
LOAD = """import http.client, os, time
while not os.path.exists("finished"):
    phase = "after" if os.path.exists("returned") else "during"
    connection = http.client.HTTPConnection("127.0.0.1", 8000, timeout=30)
    try:
        connection.request("GET", "/")
        print(phase, connection.getresponse().status, flush=True)
    except (OSError, http.client.HTTPException) as error:
        print(phase, repr(error), flush=True)
    connection.close()
    time.sleep(0.02)
"""
FAULTS = {
    "crash": "echo 'import no_such_module' >>app.py",
    "hang": "echo 'import signal; signal.pause()' >>app.py",
    "stall": "sed -i 's/start_response(/__import__(\"signal\").pause(); &/' app.py",
    "500": "sed -i 's/200 OK/500 Broken/' app.py",
    "migration": "echo 'exit(3)' >migrate.py",
}
ALEMBIC = """cd releases/v1 && alembic init migrations >/dev/null &&
sed -i "s|^sqlalchemy.url.*|sqlalchemy.url = sqlite:///$PWD/../../shop.db|" alembic.ini && cd ../..
"""
REVISION = """from alembic import op
revision, down_revision = "r{number}", {previous!r}
def upgrade():
    op.execute("{statement}")
"""
# A login needs its password over TCP. The superuser connects through the socket.
POSTGRESQL = """install -d -o postgres /run/postgresql &&
(cd / && runuser -u postgres -- sh -c 'export PGDATA=/run/postgresql/db &&
    {pg_ctl} init -o "--no-sync --auth-host=scram-sha-256" && {pg_ctl} start -l $PGDATA/log') &&
export PGUSER=postgres PGDATABASE=postgres && psql -qc "CREATE ROLE shop LOGIN PASSWORD 'first'"
"""
DATABASE_APP = """import subprocess
def wsgi(environ, start_response):
    query = "SELECT session_user || ' ' || current_user"
    output = subprocess.check_output(["psql", "-wAth", "127.0.0.1", "-c", query])
    start_response("200 OK", [])
    return [output if environ["PATH_INFO"] == "/user" else b"shop v1"]
"""
DJANGO_SETTINGS = """
DEBUG = False
SECRET_KEY = SECRET_KEY.removeprefix("django-insecure-")
ALLOWED_HOSTS = ["shop.example"]
SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
SECURE_SSL_REDIRECT = SESSION_COOKIE_SECURE = CSRF_COOKIE_SECURE = True
SECURE_HSTS_INCLUDE_SUBDOMAINS = SECURE_HSTS_PRELOAD = True
SECURE_HSTS_SECONDS = 3600
"""
DJANGO_URLS = """from django.http import HttpResponse, HttpResponseRedirect
from django.urls import path
urlpatterns = [path("", lambda request: {response})]
"""


@pytest.fixture
def shell(tmp_path):
    with IsolatedShell(tmp_path) as shell:
        for program in ("gunicorn", "uvicorn", "alembic", "curl"):
            need(shell.run(f"command -v {program}")[0] == 0, program)
        yield shell


def start_shop(shell, file, edit):
    """Follow the guide, with an edited copy of its file, up to the first deployment."""
    steps = parse_guide((DOCS / "deploying.rst").read_text(encoding="utf-8"))
    for step in takewhile(lambda each: not each.command.startswith(DEPLOY), steps):
        if "--daemonize2" in step.command:
            file.write_text(edit(file.read_text().replace("min_uptime = 5s", "min_uptime = 1s")))
            assert shell.run(step.command)[0] == 0  # the edit may cause a warning
        else:
            shell.check(step)


@pytest.mark.slow
@pytest.mark.parametrize("is_jailed", [False, True], ids=["host", "jail"])
def test_deploying_guide(shell, tmp_path, is_jailed):
    text = (DOCS / "deploying.rst").read_text(encoding="utf-8")
    if is_jailed:
        text = shell.move_into_jail(text, tmp_path / "shop")
    (tmp_path / "load.py").write_text(LOAD)
    for step in add_health_checks([*parse_guide(text)], f"curl|{DEPLOY}"):
        if step.command.startswith(f"{DEPLOY} releases/v2"):
            shell.check(Step("python ../load.py >../responses & load=$!"))
            shell.check(Step("test -s ../responses", retry=True))
            shell.check(Step("lowsuper diff --release releases/v2", "...migrate, smoke...link..."))
        if step.command.startswith("lowsuper shutdown"):
            shell.check(Step("grep -c 'report v2' master.log", "..."))
            shell.check(Step("touch finished; wait $load"))
        shell.check(step)
    assert {*(tmp_path / "responses").read_text().splitlines()} == {"during 200"}


@pytest.mark.slow
def test_smoke_test_with_the_production_settings_of_django(shell, tmp_path):
    need(shell.run("command -v django-admin")[0] == 0, "django")
    releases = tmp_path / "shop/releases"
    get = f"{GET} -H 'Host: shop.example' -H 'X-Forwarded-Proto: https'"

    def deploy(name, response):
        shutil.copytree(releases / "v2", releases / name, ignore=shutil.ignore_patterns("*.pyc"))
        (releases / name / "store/urls.py").write_text(DJANGO_URLS.format(response=response))
        return shell.run(f"{DEPLOY} releases/{name}")

    start_shop(shell, tmp_path / "shop/shop.ini", lambda text: text)
    shell.check(Step("django-admin startproject store releases/v2"))
    (releases / "v2/app.py").write_text("from store.wsgi import application as wsgi\n")
    with (releases / "v2/store/settings.py").open("a") as settings:
        settings.write(DJANGO_SETTINGS)
    check = "python releases/v2/manage.py check --deploy --tag security --fail-level WARNING"
    shell.check(Step(check, "..."))

    assert deploy("good", "HttpResponse('django')")[0] == 0
    for name, response, reason in (
        ("broken", "1 / 0", "500 Internal"),
        ("redirecting", "HttpResponseRedirect('/login')", "status 302"),
    ):
        code, output = deploy(name, response)
        assert code == 1
        assert reason in output
        shell.check(Step(get, "django"))


@pytest.mark.slow
def test_no_request_fails_while_the_database_password_changes(shell, tmp_path):
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/pg_ctl"))
    need(servers, "postgresql")
    shop, guide = tmp_path / "shop", (DOCS / "deploying.rst").read_text(encoding="utf-8")
    recipe = guide.partition("A new database password")[2].partition("To end this guide")[0]

    def use_database(text):
        (shop / "shop.env").write_text("PGUSER=shop\nPGPASSWORD=first\n")
        (shop / "releases/v1/app.py").write_text(DATABASE_APP)
        return text

    shell.check(Step(POSTGRESQL.format(pg_ctl=servers[-1]), "..."))
    start_shop(shell, shop / "shop.ini", use_database)
    (shop / "load.py").write_text(LOAD)
    shell.check(Step("python load.py >responses & load=$!"))
    shell.check(Step("test -s responses", retry=True))
    for step in parse_guide(recipe.replace(".. test: skip\n", "")):
        shell.check(step)
    shell.check(Step(f"{GET}user", "shop2 shop"))
    shell.check(Step("touch finished; wait $load"))
    assert {*(shop / "responses").read_text().splitlines()} == {"during 200"}


@pytest.mark.slow
def test_script_with_a_rolling_restart(shell, tmp_path):
    def use_chdir(text):
        return text.replace("release =", "chdir =").replace("before_link = true", "") + API

    start_shop(shell, tmp_path / "shop/shop.ini", use_chdir)
    (tmp_path / "shop/deploy.sh").write_text(ROLLING_SCRIPT)
    shell.check(Step("sh deploy.sh v2 && grep -q 'schema v2' master.log"))
    shell.check(Step("cp -r releases/v2 releases/v3"))
    for fault in ("crash", "migration"):
        assert shell.run(f"(cd releases/v3 && {FAULTS[fault]}); sh deploy.sh v3")[0] == 1
        shell.check(Step(f"{GET} http://127.0.0.1:8001/", "shop v2 shop v2", retry=True))
        shell.check(Step("sh deploy.sh v2"))


@pytest.mark.slow
def test_no_request_fails_with_alembic_and_bad_releases(shell, tmp_path):
    shop, guide = tmp_path / "shop", (DOCS / "deploying.rst").read_text(encoding="utf-8")

    def add_revision(number, statement):
        previous = f"r{number - 1}" if number > 1 else None
        text = REVISION.format(number=number, previous=previous, statement=statement)
        (shop / f"releases/v{number}/migrations/versions/r{number}.py").write_text(text)

    def use_alembic(text):
        shell.check(Step(ALEMBIC.strip()))
        (shop / "releases/v1/migrate.sh").write_text(re.search(r"alembic current .*", guide)[0])
        add_revision(1, "create table t1 (x)")
        return text.replace("python3 migrate.py", "sh migrate.sh").replace("= 15s", "= 10s")

    def copy_release(number, edit):
        old, new = f"releases/v{number - 1}", f"releases/v{number}"
        app = f"sed s/v1/v{number}/ releases/v1/app.py >{new}/app.py"
        shell.check(Step(f"cp -r {old} {new} && {app} && (cd {new} && {edit})"))

    start_shop(shell, shop / "shop.ini", use_alembic)
    (shop / "load.py").write_text(LOAD)
    shell.check(Step("python load.py >responses & load=$!"))
    replicas = "lowsuper status --json web | grep -o '\"pid\":[0-9]*' | head -3"
    before = shell.run(replicas)
    for number, fault in enumerate(("crash", "hang", "stall", "500", "schema"), 2):
        copy_release(number, FAULTS.get(fault, "true"))
        add_revision(number, f"create table t{number} (x)" if fault in FAULTS else "bad syntax")
        code, output = shell.run(f"{DEPLOY} releases/v{number} --timeout 10m")
        assert (code, "rolled back" in output) == (1, True), output
        shell.check(Step(f"lowsuper diff && {GET}", "no changes shop v1"))
    assert shell.run(replicas) == before
    add_revision(6, "create table t6 (x)")
    shell.check(Step(f"{DEPLOY} releases/v6 --quiet && {GET}", "shop v6"))
    shell.check(Step("(cd current && alembic current 2>/dev/null)", "r6 (head)"))
    shell.check(Step("touch finished; wait $load"))
    assert {*(shop / "responses").read_text().splitlines()} == {"during 200"}


@pytest.mark.slow
def test_site_comes_up_although_each_oneshot_fails_once_at_boot(shell, tmp_path):
    start_shop(shell, tmp_path / "shop/shop.ini", lambda text: text)
    release = tmp_path / "shop/releases/v1"
    (release / "migrate.py").write_text("import os; assert os.system('mkdir failed-migration')")
    with (release / "app.py").open("a") as app:
        app.write("import os; assert os.system('mkdir failed-import')\n")
    shell.check(Step("lowsuper shutdown --quiet && lowsuper shop.ini --daemonize2 master.log"))
    shell.check(Step(f"lowsuper wait web --quiet && {GET}", "shop v1"))
    assert len([*release.glob("failed-*")]) == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "reverts"), [("crash", True), ("hang", True), ("500", True), ("500", False)]
)
def test_bad_release_under_load_without_a_smoke_test(shell, tmp_path, fault, reverts):
    def check_health(text):
        keys = "health = http://127.0.0.1:8000/\nhealth_every = 3s\nstart_timeout = 15s\n"
        text = text.replace("replicas", f"{keys}auto_revert = {reverts}\nreplicas")
        return re.sub(r"ready = http.*(\nprobe_header.*)*", "ready = exec:true", text)

    shop = tmp_path / "shop"
    start_shop(shell, shop / "shop.ini", check_health)
    (shop / "load.py").write_text(LOAD)
    shell.check(Step(f"(cd releases/v2 && {FAULTS[fault]}); python load.py >responses & load=$!"))
    assert shell.run("ln -sfn releases/v2 current && lowsuper apply")[0] == 1
    shell.check(Step("touch returned; test $(grep -c after responses) -gt 100", retry=True))
    (shop / "deploy.sh").write_text(SCRIPT)
    shell.check(Step(f"sh deploy.sh v1 && lowsuper diff && {GET}", "no changes shop v1"))
    shell.check(Step("touch finished; wait $load; lowsuper is-ready --quiet web worker"))
    assert {*(shop / "responses").read_text().splitlines()} <= {
        "during 200",
        f"during {fault}",
        "after 200",
    }
