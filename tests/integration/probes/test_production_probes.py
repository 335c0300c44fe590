"""Probes of an application that checks their headers, or is slow."""

from __future__ import annotations

import re
import sys
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from tests.support.control import Client, socket_of
from tests.support.masters import DEADLINE, wait_file
from tests.support.polling import wait_until
from tests.support.ports import free_port

DJANGO = """
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    ALLOWED_HOSTS=["shop.example"],
    SECURE_SSL_REDIRECT=True,
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    MIDDLEWARE=["django.middleware.security.SecurityMiddleware"],
)
urlpatterns = [path("", lambda request: HttpResponse(PAGE))]
application = get_wsgi_application()
"""
PROXY = {"Host": "shop.example", "X-Forwarded-Proto": "https"}
SERVER = """
import socket, sys
server = socket.create_server(("127.0.0.1", int(sys.argv[1])))
status = open("status", "rb").read()
while True:
    with server.accept()[0] as client:
        open("request", "wb").write(client.recv(9999))
        client.sendall(b"HTTP/1.1 %s redirect\\r\\n\\r\\n" % status)
"""
HEAD = "[lowsuper]\nedition = 2\n[daemon:web]\n"


@pytest.mark.slow
def test_django_release_whose_page_fails_is_not_deployed(masters, tmp_path):
    def install(name, page):
        (tmp_path / name).mkdir()
        (tmp_path / name / "shop.py").write_text(DJANGO.replace("PAGE", page))
        (tmp_path / "current").unlink(missing_ok=True)
        (tmp_path / "current").symlink_to(name)

    def get():
        opener = build_opener(ProxyHandler({}))
        with opener.open(Request(url, headers=PROXY), timeout=DEADLINE) as response:
            return response.read()

    address = f"127.0.0.1:{free_port()}"
    url = f"http://{address}/"
    install("v1", "1")
    master = masters.start(
        f"{HEAD}command = {sys.executable} -m gunicorn --preload shop\nrelease = current\n"
        f"env = HOME={tmp_path}\nlisten = {address}\noverlap = true\nready = notify\n"
        f"min_uptime = 1s\nhealth = {url}\nhealth_every = 1s\nprobe_timeout = 15s\nlog = web.log\n"
        + "".join(f"probe_header = {name}: {value}\n" for name, value in PROXY.items())
    )
    install("v2", "2")
    done = masters.run("apply")
    assert done.returncode == 0, done.stderr
    master.wait_event("DaemonStopped")
    assert get() == b"2"
    install("v3", "1 / 0")
    done = masters.run("apply")
    assert done.returncode == 1, done.stdout
    assert "500" in done.stderr
    master.wait_event("DaemonStopped")
    wait_until(lambda: "stopping" not in masters.run("status").stdout)
    assert {get() for _ in range(10)} == {b"2"}


@pytest.fixture
def web(tmp_path):
    """Return a function that sets the status of a server's next run, and returns its section."""
    port = free_port()
    (tmp_path / "server.py").write_text(SERVER)

    def configure(status):
        (tmp_path / "status").write_text(str(status))
        command = f"{sys.executable} -S server.py {port}"
        return f"{HEAD}command = {command}\nready = http://localhost:{port}/\nmin_uptime = 0\n"

    return configure


def find_advice(masters):
    with Client(socket_of(masters)) as client:
        return client.done("why", name="web").get("advice", "")


def test_last_header_of_a_name_replaces_the_default(masters, web, tmp_path):
    masters.start(f"{web(200)}probe_header = Host: a\nprobe_header = host=b\nprobe_header = C: d")
    lines = (tmp_path / "request").read_text().lower().splitlines()
    assert [each for each in lines if each.startswith(("host", "c:"))] == ["host: b", "c: d"]
    assert find_advice(masters) == ""


PAGES = """
import http.server, sys
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(open("status").read()) if self.path == "/page" else 302)
        self.send_header("Location", "/page")
        self.end_headers()
    def log_message(*_): pass
http.server.HTTPServer(("127.0.0.1", int(sys.argv[1])), Page).serve_forever()
"""


def start_pages(masters, path, keys=""):
    """Start a server that redirects to /page. Return a function that sets that page's status."""
    port = free_port()
    (masters.directory / "pages.py").write_text(PAGES)

    def set_status(status):
        (masters.directory / "next").write_text(str(status))
        (masters.directory / "next").rename(masters.directory / "status")

    set_status(200)
    master = masters.start(
        f"{HEAD}command = {sys.executable} -S pages.py {port}\nready = tcp:{port}\n"
        f"health = http://127.0.0.1:{port}{path}\nhealth_every = 100ms\nprobe_timeout = 30s\n{keys}"
    )
    return master, set_status


def test_failing_page_behind_a_redirect_is_not_healthy(masters):
    master, set_status = start_pages(masters, "/")
    set_status(500)
    master.wait_event("HealthCheckFailed", name="web")


@pytest.mark.parametrize("status", [401, 403])
def test_refused_token_is_a_problem_but_stops_nothing(masters, status):
    master, set_status = start_pages(masters, "/page", "probe_header = X-Token: old")
    set_status(status)
    wait_until(lambda: "unchecked" in masters.run("is-healthy").stdout)
    master.expect_no_event("HealthCheckFailed")
    set_status(200)
    wait_until(lambda: masters.run("is-healthy").returncode == 0)


def test_denial_without_a_token_fails_the_health_check(masters):
    master, set_status = start_pages(masters, "/page", "probe_header = Host: a")
    set_status(403)
    master.wait_event("HealthCheckFailed", name="web")


@pytest.mark.slow
def test_redirect_is_healthy_and_never_explains_a_crash(masters, web, tmp_path):
    masters.start(web(302))
    _, host, *headers, _ = (tmp_path / "request").read_text().splitlines()
    assert host.startswith("Host: ")
    assert headers == ["Accept-Encoding: identity", "User-Agent: lowsuper", "Connection: close"]
    assert "302" in find_advice(masters)
    assert masters.run("is-healthy").returncode == 0
    (tmp_path / "status").unlink()
    assert masters.run("restart", "web").returncode == 1
    assert find_advice(masters) == ""


@pytest.mark.slow
@pytest.mark.parametrize(("status", "key"), [(400, ""), (401, ""), (401, "probe_header = A: b")])
def test_refusal_is_explained_only_for_the_run_that_was_probed(masters, web, tmp_path, status, key):
    masters.begin(web(status) + key).wait_started("web")
    advice = wait_until(lambda: find_advice(masters))
    assert str(status) in advice
    assert "probe_header" in advice
    assert ("Host header" in advice) == (status == 400)
    (tmp_path / "server.py").unlink()
    assert masters.run("restart", "web").returncode == 1
    assert find_advice(masters) == ""


@pytest.mark.slow
def test_refusal_is_still_explained_after_the_revert(masters, web, tmp_path):
    master = masters.start(web(200))
    (tmp_path / "request").unlink()
    masters.write(f"{web(403)}probe_header = A: hunter2\nstart_timeout = 4s")
    assert "hunter2" not in masters.run("diff").stdout + masters.run("diff", "--json").stdout
    with Client(socket_of(masters)) as client:
        client.done("apply")
    wait_file(tmp_path / "request")
    web(200)
    master.wait_event("StartTimedOut")
    master.wait_event("DaemonReady")
    assert "403" in find_advice(masters)


@pytest.mark.slow
def test_report_of_run_explains_a_refusal(masters, web):
    path = masters.write(f"{web(401)}start_timeout = 3s\nrestart = never")
    master = masters.launch("run", str(path), "--", "true")
    master.wait_output(".*advice: .*401.*probe_header.*")
    assert master.wait() == 125


SLEEPER = f"{HEAD}command = sleep 1000\nhealth_fails = 1\nhealth_grace = 0\n"


def test_timeout_shortens_a_health_check_but_not_the_ready_probe(masters):
    keys = "ready = exec:sleep 1.2\nhealth = exec:sleep 9\nprobe_timeout = 1s"
    masters.start(SLEEPER + keys).wait_event("HealthCheckFailed")


@pytest.mark.slow
@pytest.mark.parametrize("key", ["ready", "health"])
def test_attempt_can_take_over_ten_seconds(masters, key):
    probes = {"health": "exec:true", key: "exec:sleep 10.5; touch passed"}
    keys = "".join(f"{name} = {probe}\n" for name, probe in probes.items())
    masters.begin(f"{SLEEPER}{keys}probe_timeout = 1m")
    wait_file(masters.directory / "passed", DEADLINE + 11)


@pytest.mark.slow
def test_attempt_ends_after_ten_seconds_by_default(masters):
    other = "[daemon:db]\ncommand = sleep 1000\nready = exec:! mkdir once || sleep 1000\n"
    master = masters.begin(f"{SLEEPER}health = exec:sleep 1000\nhealth_every = 5m\n{other}")
    master.wait_event("HealthCheckFailed", within=DEADLINE + 10, detail=re.compile(".* 10 s.*"))
    wait_until(lambda: master.drain() or master.has_event("DaemonReady", name="db"))
