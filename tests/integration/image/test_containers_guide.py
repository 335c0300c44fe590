"""The commands in "Running containers" work with Debian's PostgreSQL and nginx.

So do two copies of a Compose project with the same images.
"""

from __future__ import annotations

import os
import subprocess
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from tests.support.guides import IsolatedShell, Step
from tests.support.hosts.images import build_image, require
from tests.support.hosts.sites import ROUTER, UDP, Stack, exchange
from tests.support.masters import ROOT, need, needs_root
from tests.support.polling import retry

pytestmark = [needs_root, pytest.mark.slow]

NGINX_CONF = """user app;
error_log /var/log/nginx/error.log;
events {}
http { server { listen 80; %s } }
"""
# Like the official image, it trusts loopback addresses unless it is told otherwise.
DATABASE = """#!/bin/sh -e
if ! test -e $PGDATA/PG_VERSION; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --no-sync -U postgres --pwfile /tmp/password $POSTGRES_INITDB_ARGS
    echo host all all all scram-sha-256 >>$PGDATA/pg_hba.conf
fi
exec "$@" -c listen_addresses=0.0.0.0
"""
SHOP = """#!/bin/sh
echo
psql "$DATABASE_URL" -Atc "select 'Welcome to the ' || current_setting('cluster_name')" 2>&1
"""
ECHO = """#!/bin/sh
busybox head -c $CONTENT_LENGTH >/tmp/$$
printf 'Content-Type: application/octet-stream\\r\\n\\r\\n'
busybox cat /tmp/$$
busybox rm /tmp/$$
"""
PROXY = """user root; daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off; client_max_body_size 0; client_body_temp_path body; proxy_temp_path proxy;
    server { listen 80; location / { proxy_pass http://127.0.0.1:8081; } }
}
"""
COMPOSE = """
services:
  web:
    image: web
    ports: ["${WEB_PORT}:80"]
    volumes: ["./nginx.conf:/etc/nginx/nginx.conf:ro"]
    depends_on: [app]
  app:
    image: shop
    environment: {DATABASE_URL: "postgresql://postgres:word@db/postgres"}
    depends_on: {db: {condition: service_healthy}}
  db:
    image: db
    command: postgres -c cluster_name=shop-${WEB_PORT}
    environment: {POSTGRES_PASSWORD: word}
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {test: [CMD, pg_isready, -h, 127.0.0.1]}
volumes: {data: {}}
"""
USE_ARCHIVES = r"sed -E 's,docker://docker.io/library/(\w+),oci-archive:/srv/\1.tar,'"


def build_images(directory: Path) -> None:
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    need(bool(servers), "postgresql")
    home, data = servers[-1].parents[1], "/var/lib/postgresql/data"
    path = f"PATH={home}/bin:/bin"
    build_image(
        directory / "db.tar",
        *(f"{home}/bin/{name}" for name in ("postgres", "initdb", "pg_isready", "psql")),
        trees=[
            *(f"{home}/lib/{name}.so" for name in ("plpgsql", "dict_snowball")),
            *(str(each) for each in Path(f"/usr/share/postgresql/{home.name}").glob("[!m]*")),
            "/usr/share/zoneinfo/UTC",
        ],
        files={"/start": DATABASE, "/var/run/postgresql": {"uid": 4321}, data: {"uid": 4321}},
        Entrypoint=["/start"],
        Cmd=["postgres", "-c", "cluster_name=shop"],
        Env=[path, f"PGDATA={data}"],
        User="app",
        StopSignal="SIGINT",
    )
    build_image(
        directory / "shop.tar",
        f"{home}/bin/psql",
        files={"/www/cgi-bin/index.cgi": SHOP, "/www/cgi-bin/echo": ECHO},
        Cmd=[require("busybox"), "httpd", "-f", "-p", "8000", "-h", "/www"],
        Env=[path],
        User="app",
    )
    build_image(
        directory / "web.tar",
        "nginx",
        files={
            "/etc/nginx/nginx.conf": NGINX_CONF % "root /www;",
            "/www/index.html": "Welcome to nginx!",
            **{name: {} for name in ("/run", "/var/lib/nginx", "/var/log/nginx")},
        },
        Cmd=["nginx", "-g", "daemon off;"],
        StopSignal="SIGQUIT",
    )


@pytest.fixture
def shell(tmp_path):
    require("pasta")
    (tmp_path / "srv").mkdir()
    build_images(tmp_path / "srv")
    with IsolatedShell(tmp_path, {"LOWSUPER_IMAGE_DIR": "/srv/images"}) as shell:
        shell.check(Step("mount --bind srv /srv"))
        yield shell


def test_containers_guide(shell):
    shell.run_guide("containers.rst", healthy_after="curl|lowsuper (exec|apply)")
    shell.check(Step("ls /srv/images/scratch", retry=True))


def test_two_copies_of_a_compose_project(shell, tmp_path):
    ports = 8081, 8082
    for port in ports:
        project = tmp_path / str(port)
        project.mkdir()
        (project / "compose.yaml").write_text(COMPOSE)
        (project / "nginx.conf").write_text(
            NGINX_CONF % "location / { proxy_pass http://app:8000; }"
        )
        shell.check(Step(f"install -m 600 <(echo WEB_PORT={port}) {port}/.env"))
        convert = f"lowsuper convert --images --accept-losses {port}/compose.yaml"
        convert += f" | {USE_ARCHIVES} >{port}.ini"
        shell.check(Step(f"{convert} && lowsuper {port}.ini --daemonize2 {port}.log", "..."))
    for port in ports:
        request = f"curl -s http://127.0.0.1:{port}/"
        shell.check(Step(request, f"Welcome to the shop-{port}", retry=True))
    shell.check(Step("ss -Hltn | awk '{print $4}' | sort", "0.0.0.0:8081 0.0.0.0:8082"))


@pytest.fixture
def site(masters, tmp_path):
    """A host with the guide's images, and nginx in front of the published port."""
    build_images(tmp_path)
    (tmp_path / "db.env").write_text("POSTGRES_PASSWORD=word\n")
    (tmp_path / "proxy.conf").write_text(PROXY)
    with ExitStack() as stack:
        site = Stack(masters, tmp_path, stack)
        argv = [*site.host.prefix, "nginx", "-e", "stderr", "-p", tmp_path, "-c", "proxy.conf"]
        stack.callback(stack.enter_context(subprocess.Popen(argv)).kill)
        retry(lambda: site.connect(site.host.pid, "127.0.0.1", 80), ConnectionRefusedError)
        yield site


def test_stack_serves_transfers_while_a_port_is_added_and_the_master_is_reexecuted(site):
    guide = (ROOT / "docs/containers.rst").read_text()
    # With the guide's PGDATA, PostgreSQL 18 warns about /var/lib/postgresql, which is harmless.
    stack = guide.partition("write shop.ini")[2]
    block = stack.partition("[lowsuper]\n")[2].partition("\n.. code-block")[0]
    text = textwrap.dedent(block).replace("/srv", "{T}")
    router = site.add_router()
    site.run("image", "pull", site.write(text), timeout=300)
    client = site.start(text)
    name_server = site.listen(router, ROUTER, 53, UDP)
    exchange(site.connect(client.status()["app"].pid, ROUTER, 53, UDP), name_server)
    body = os.urandom(20_000_000)
    is_over = threading.Event()

    def echo():
        with closing(HTTPConnection("shop")) as connection:
            connection.sock = site.connect(router, "10.9.0.1", 80)
            connection.request("POST", "/cgi-bin/echo", body)
            is_intact = connection.getresponse().read() == body
            assert is_intact

    def load():
        while not is_over.is_set():
            echo()

    with ThreadPoolExecutor() as threads:
        loads = [threads.submit(load) for _ in range(3)]
        try:
            echo()
            site.write(f"{text}publish = 8082:8000\n")
            client.apply(wait=True)
            client.reexec()
            echo()
        finally:
            is_over.set()
    for each in loads:
        each.result()
    assert "shop" in site.host.busybox("wget", "-Yoff", "-qO-", "http://127.0.0.1:8082/")
