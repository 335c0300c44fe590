"""The Deploying guide works as shown, and its setup survives bad releases under load."""

from __future__ import annotations

from itertools import takewhile

import pytest

from tests.support.guides import DOCS, Shell, Step, parse_guide
from tests.support.masters import need, needs_root

pytestmark = needs_root

GET = "curl -s http://127.0.0.1:8000/"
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
    "500": "sed -i 's/200 OK/500 Broken/' app.py",
    "migration": "echo 'exit 3' >migrate.sh",
}


@pytest.fixture
def shell(tmp_path):
    with Shell(tmp_path) as shell:
        for program in ("gunicorn", "uvicorn", "curl"):
            need(shell.run(f"command -v {program}")[0] == 0, program)
        yield shell


def start_shop(shell, file, edit):
    """Follow the guide, with an edited file, up to the first deployment."""
    steps = parse_guide((DOCS / "deploying.rst").read_text(encoding="utf-8"))
    for step in takewhile(lambda each: not each.command.startswith("sh deploy.sh"), steps):
        if "--daemonize2" in step.command:
            file.write_text(edit(file.read_text()))
        shell.check(step)


def test_deploying_guide(shell):
    shell.run_guide("deploying.rst")


@pytest.mark.slow
def test_script_with_a_rolling_restart(shell, tmp_path):
    start_shop(shell, tmp_path / "shop/shop.ini", lambda x: x.replace("release =", "chdir =") + API)
    (tmp_path / "shop/deploy.sh").write_text(ROLLING_SCRIPT)
    shell.check(Step("sh deploy.sh v2 && cat schema && cp -r releases/v2 releases/v3", "schema v2"))
    for fault in ("crash", "migration"):
        assert shell.run(f"(cd releases/v3 && {FAULTS[fault]}); sh deploy.sh v3")[0] == 1
        shell.check(Step(f"{GET} http://127.0.0.1:8001/", "shop v2 shop v2", retry=True))
        shell.check(Step("sh deploy.sh v2"))


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "reverts"), [*((x, True) for x in FAULTS), ("500", False)])
def test_bad_release_under_load(shell, tmp_path, fault, reverts):
    shop = tmp_path / "shop"
    keys = f"start_timeout = 15s\nhealth_every = 3s\nauto_revert = {reverts}\nreplicas"
    start_shop(shell, shop / "shop.ini", lambda text: text.replace("replicas", keys))
    (shop / "load.py").write_text(LOAD)
    shell.check(Step(f"(cd releases/v2 && {FAULTS[fault]}); python load.py >responses & load=$!"))
    assert shell.run("ln -sfn releases/v2 current && lowsuper apply")[0] == 1
    shell.check(Step("touch returned; test $(grep -c after responses) -gt 100", retry=True))
    shell.check(Step(f"sh deploy.sh v1 && lowsuper diff && {GET}", "no changes shop v1"))
    shell.check(Step("touch finished; wait $load; lowsuper is-ready --quiet web worker"))
    assert {*(shop / "responses").read_text().splitlines()} <= {
        "during 200",
        f"during {fault}",
        "after 200",
    }
