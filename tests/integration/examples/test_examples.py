"""Run the packaged examples with real programs, changing only paths and ports."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import threading
import urllib.request
from pathlib import Path

import pytest

from tests.support.control import Client, socket_of
from tests.support.guides import IsolatedShell, Step
from tests.support.masters import (
    DEADLINE,
    find_program,
    needs_root,
    wait_file,
    wait_text,
)
from tests.support.ports import free_port
from tests.support.programs.real_programs import read_example

pytestmark = needs_root  # they change the user


OWN_USER = "uid = root"
"""For programs of the tests' own Python, which others may not be able to execute."""


def find_own(name: str) -> str:
    """Return a program of the tests' environment."""
    path = os.path.join(os.path.dirname(sys.executable), name)
    if not os.path.exists(path):
        pytest.skip(f"needs: {name} (pip install .[test])")
    return path


def get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=DEADLINE) as answer:
        return answer.read().decode()


NGINX = """
user root;
pid {T}/nginx.pid;
error_log {T}/error.log;
worker_processes 1;
events {{ worker_connections 64; }}
http {{
  access_log off;
  client_body_temp_path {T}/body;
  proxy_temp_path {T}/proxy;
  fastcgi_temp_path {T}/fastcgi;
  uwsgi_temp_path {T}/uwsgi;
  scgi_temp_path {T}/scgi;
  server {{
    listen 127.0.0.1:{port};
    location / {{ proxy_pass http://unix:{T}/app.sock; }}
  }}
}}
"""

WSGI = """
import os

def app(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [str(os.getppid()).encode()]
"""


@pytest.mark.slow
def test_gunicorn_restarts_without_downtime(open_masters):
    directory = open_masters.directory
    port = free_port()
    (directory / "app").mkdir()
    (directory / "app" / "app.py").write_text(WSGI)
    (directory / "nginx.conf").write_text(NGINX.format(T=directory, port=port))
    text = read_example(
        "gunicorn",
        app=f"{directory}/app",
        socket=f"{directory}/app.sock",
        nginx=f"{find_program('nginx')} -e {directory}/error.log -c {directory}/nginx.conf -g",
        address_of_nginx=f"tcp:127.0.0.1:{port}",
        gunicorn=f"= {find_own('gunicorn')}",
        user=OWN_USER,
    )
    master = open_masters.start(text)
    url = f"http://127.0.0.1:{port}/"
    old = master.pid_of("app")
    assert get(url) == str(old)

    seen, is_over = [], threading.Event()

    def ask_on():
        while not is_over.is_set():
            seen.append(get(url))

    asking = threading.Thread(target=ask_on)
    asking.start()
    try:
        (directory / "app" / "restart").touch()
        new = master.wait_started("app")
        master.wait_event("DaemonStopped", name="app~1", pid=old)
        assert get(url) == str(new)
        (directory / "app" / "app.py").write_text("import no_such_module\n")
        with Client(socket_of(open_masters)) as client:
            runs = client.done("restart", "app")["runs"]
            client.wait("exited", "app", past=runs)
            assert client.daemon("app~2")["state"] == "ready"
        assert get(url) == str(new)
    finally:
        is_over.set()
        asking.join()
    assert set(seen) <= {str(old), str(new)}
    assert master.stop() == 0


ASGI = """
import os

async def app(scope, receive, send):
    if scope["type"] == "http":
        await send({"type": "http.response.start", "status": 200})
        await send({"type": "http.response.body", "body": str(os.getpid()).encode()})
"""


def start_uvicorn(masters, application, options=""):
    """Return the ready master of the example, and its URL."""
    directory, port = masters.directory, free_port()
    (directory / "app.py").write_text(application)
    text = read_example(
        "uvicorn",
        app=str(directory),
        address_of_tool=f"127.0.0.1:{port}",
        uvicorn=f"= {find_own('uvicorn')} {options}",
        user=OWN_USER,
    )
    return masters.start(text), f"http://127.0.0.1:{port}/"


def test_uvicorn_serves_on_the_inherited_socket(open_masters):
    master, url = start_uvicorn(open_masters, ASGI)
    assert get(url) == str(master.pid_of("api"))
    assert master.stop() == 0


@pytest.mark.slow
def test_uvicorn_is_ready_only_when_a_worker_has_imported_the_application(open_masters):
    slow_import = "import time; time.sleep(1); open('imported', 'w').close()"
    master, _ = start_uvicorn(open_masters, ASGI + slow_import, "--workers 2")
    assert (open_masters.directory / "imported").exists()
    assert master.stop() == 0


def test_attach_daemon2_restarts_on_touch_and_stops_its_smart_daemon(tmp_path):
    find_program("memcached")
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step("lowsuper example attach-daemon2 >daemons.ini"))
        shell.check(Step("lowsuper daemons.ini --daemonize2 log && lowsuper wait --all -q"))
        shell.check(Step("touch restart-cache"))
        shell.check(Step("lowsuper status --json cache", '..."run":2,...', retry=True))
        shell.check(Step(": </dev/tcp/127.0.0.1/11312", retry=True))
        shell.check(Step("lowsuper shutdown -q"))
        shell.check(Step("! (: </dev/tcp/127.0.0.1/11312)", "...", retry=True))


def test_quickstart_serves_on_its_ports(tmp_path):
    for program in ("memcached", "redis-server"):
        find_program(program)
    with IsolatedShell(tmp_path) as shell:
        shell.check(Step("lowsuper example quickstart >lowsuper.ini"))
        shell.check(Step("lowsuper run -d master.log && lowsuper wait --all -q"))
        shell.check(Step("redis-cli -p 6380 ping && : </dev/tcp/127.0.0.1/11311", "PONG"))
        shell.check(Step("lowsuper logs redis", "...Ready to accept...", retry=True))
        shell.check(Step("lowsuper shutdown -q"))


def test_tool_runs_only_while_in_use(open_masters):
    directory, port = open_masters.directory, free_port()
    (directory / "app").mkdir()
    (directory / "app" / "app.py").write_text(WSGI)
    (directory / "app" / "migrate.py").write_text("open('migrated', 'w')")
    text = read_example(
        "on-demand",
        app=f"{directory}/app",
        address_of_tool=f"127.0.0.1:{port}",
        gunicorn=f"= {find_own('gunicorn')}",
        user=OWN_USER,
        quarter="1s",
        migrate=f"{directory}/app/migrate.py",
    )
    master = open_masters.start(text)
    url = f"http://127.0.0.1:{port}/"
    first = int(get(url))
    assert master.wait_started("tool") == first
    master.wait_line("tool: no connections for")
    master.wait_event("DaemonStopped", name="tool", pid=first)
    assert int(get(url)) == master.wait_started("tool")
    with Client(socket_of(open_masters)) as client:
        client.done("start", "migrate")
        client.wait("ready", "migrate")
    assert (directory / "app" / "migrated").exists()
    assert master.stop() == 0


TASKS = """
import pathlib

import celery

HERE = pathlib.Path(__file__).parent
app = celery.Celery("tasks", broker="filesystem://")
app.conf.broker_transport_options = {
    "data_folder_in": str(HERE / "queue"),
    "data_folder_out": str(HERE / "queue"),
    "control_folder": str(HERE / "control"),
    "polling_interval": 0.1,
}
app.conf.beat_schedule = {"tick": {"task": "tasks.tick", "schedule": 0.5}}

@app.task
def tick():
    (HERE / "ticked").touch()
"""


@pytest.mark.slow
def test_celery_runs_scheduled_tasks_and_flower_shows_them(open_masters):
    directory, port = open_masters.directory, free_port()
    pytest.importorskip("flower")
    (directory / "tasks.py").write_text(TASKS)
    for name in ("queue", "control"):
        (directory / name).mkdir()
    text = read_example(
        "celery-flower",
        app=str(directory),
        state=f"{directory}/state",
        port_of_flower=str(port),
        celery=f"= {find_own('celery')} -A",
        user=OWN_USER,
    )
    master = open_masters.begin(text)
    master.wait_event("StartupCompleted", within=60)  # each needs seconds of CPU time to start
    wait_file(directory / "ticked", 60)
    assert "Flower" in get(f"http://127.0.0.1:{port}/")


SERVER = """
const server = require("http").createServer((request, answer) => {
  if (request.url == "/fail") throw new Error("failed as asked");
  answer.end(process.env.NODE_ENV + " " + process.env.SECRET);
});
"""


@pytest.mark.slow
def test_node_service_restarts_after_failure(open_masters):
    if shutil.which("node") is None:
        pytest.skip("needs: node")
    directory, port = open_masters.directory, free_port()
    snippet = re.findall(r"^;   (.*)", read_example("node"), re.MULTILINE)
    (directory / "server.js").write_text(SERVER + "\n".join(snippet))
    (directory / ".env").write_text("SECRET='a b'\n")
    text = read_example(
        "node", site=str(directory), port_of_node=str(port), log=f"{directory}/site.log"
    )
    master = open_masters.start(text)
    assert get(f"http://127.0.0.1:{port}/") == "production a b"
    with pytest.raises(OSError, match=r"closed|reset"):
        get(f"http://127.0.0.1:{port}/fail")
    master.wait_event("DaemonDied")
    assert get(f"http://127.0.0.1:{port}/") == "production a b"
    wait_text(directory / "site.log", "failed as asked")


@pytest.mark.slow
def test_postgresql_survives_its_master_and_is_adopted(open_masters):
    open_masters.allow_survivors()
    data = open_masters.directory / "data"
    initdb = min(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    subprocess.run([initdb, "--no-sync", "-D", data], user="postgres", cwd="/", check=True)
    with (data / "postgresql.conf").open("a") as file:
        file.write(f"listen_addresses = ''\nunix_socket_directories = '{data}'\nfsync = off\n")
    text = read_example("postgresql", cluster=str(data))
    first = open_masters.start(text)
    pid = int(wait_text(data / "postmaster.pid", r"\A\d+$")[0])
    assert first.stop() == 0
    open_masters.start(text)
    with Client(socket_of(open_masters)) as client:
        assert client.daemon("postgresql")["pid"] == pid
        client.done("stop", "postgresql")
    wait_file(data / "postmaster.pid", gone=True)


@pytest.mark.slow
def test_services_of_a_test_suite(open_masters):
    directory = open_masters.directory
    data = directory / "data"
    path = open_masters.write(read_example("test-services", data=str(data)))
    tests = (
        f"psql -h {data} -U postgres -Atc \"insert into notes values ('x') returning body\" &&"
        f" redis-cli -s {data}/redis.sock ping && exit 5"
    )
    master = open_masters.launch("run", str(path), "--timeout", "60", "--", "sh", "-c", tests)
    assert master.wait(60) == 5, master.text
    assert master.has_line("^x$"), master.text
    assert master.has_line("^PONG$")
    assert not data.exists()


JOBS = """
class Note
  include Sidekiq::Worker

  def perform(path, gate)
    File.write(path, "begun\n", mode: "a")
    sleep 0.05 until File.exist?(gate)
    File.write(path, "done\n", mode: "a")
  end
end
"""


@pytest.mark.slow
def test_sidekiq_job_interrupted_by_a_restart_is_completed(open_masters):
    directory = open_masters.directory
    (directory / "jobs.rb").write_text(JOBS)
    (directory / "tmp").mkdir()
    # One thread: an idle one could take the job again in the second before it is killed.
    sidekiq = f"{find_program('sidekiq')} --require {directory}/jobs.rb --concurrency 1"
    text = read_example(
        "sidekiq",
        app=str(directory),
        sidekiq=f"= {sidekiq} --timeout 1",
        redis=f"unix://{directory}/redis.sock",
    )
    redis = f"redis-server --port 0 --unixsocket {directory}/redis.sock --unixsocketperm 777"
    open_masters.start(
        f"{text}requires = redis\n[daemon:redis]\ncommand = {redis} --save ''\n"
        f"ready = unix:{directory}/redis.sock\n"
    )
    notes, gate = directory / "notes", directory / "gate"
    job = {"class": "Note", "args": [str(notes), str(gate)], "queue": "default", "jid": "1"}
    put = ["redis-cli", "-s", f"{directory}/redis.sock", "lpush", "queue:default", json.dumps(job)]
    subprocess.run(put, check=True, capture_output=True)
    wait_text(notes, "^begun$")
    (directory / "tmp" / "restart.txt").touch()
    wait_text(notes, "^begun\nbegun$")
    gate.touch()
    wait_text(notes, "^begun\nbegun\ndone$")


@pytest.mark.slow
def test_scheduled_jobs(open_masters):
    directory = open_masters.directory
    for name in ("cache", "backups", "backups/app"):
        (directory / name).mkdir(mode=0o777)
        (directory / name).chmod(0o777)
    old = directory / "cache" / "old"
    old.touch()
    os.utime(old, (0, 0))
    text = read_example(
        "cron",
        cache=f"{directory}/cache",
        backups=f"{directory}/backups",
        dump=f"= pg_dump -h {directory}/data",
    ).replace(".sql app", ".sql postgres")
    services = read_example("test-services", data=f"{directory}/data")
    master = open_masters.start(f"{services}\n{text}")
    with Client(socket_of(open_masters)) as client:
        assert client.daemon("backup")["state"] == "scheduled"
        client.done("start", "backup", "tidy")
    wait_file(old, gone=True)
    wait_text(directory / "backups/app/app.sql", "CREATE TABLE public.notes")
    assert master.stop() == 0, master.text


def test_container_entry_point_exits_with_its_program(masters):
    directory = masters.directory
    for name, script in (
        ("prepare", "echo 7 > status"),
        ("worker", "echo works; exec sleep 1000"),
        ("web", "setsid sleep 1000 & read line < gate; exit $(cat status)"),
    ):
        (directory / name).write_text(f"#!/bin/sh\n{script}\n")
        (directory / name).chmod(0o755)
    os.mkfifo(directory / "gate")
    text = read_example("container", container=f"chdir = {directory}", syslog="= {T}/log")
    path = masters.write(text)
    prefix = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
    master = masters.launch(str(path), prefix=prefix).wait_ready()
    master.wait_output("^works$")
    (directory / "gate").write_text("\n")
    assert master.wait() == 7, master.text


def test_container_exits_when_its_setup_task_fails(masters, tmp_path):
    for name in ("prepare", "worker", "web"):
        (tmp_path / name).write_text("#!/bin/sh\nexit 7\n")
        (tmp_path / name).chmod(0o755)
    text = read_example("container", container=f"chdir = {tmp_path}", syslog="= {T}/log")
    master = masters.begin(text)
    assert master.wait() == 7
    master.expect_no_event("DaemonStarted", name="web")
