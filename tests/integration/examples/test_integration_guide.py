"""The commands in the two guides on integration tests work. A real sshd stands in for Vagrant."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.guides import DOCS, IsolatedShell, Step, parse_guide
from tests.support.hosts.images import build_image, require
from tests.support.hosts.rootless import ON_TERMINAL, UserHost
from tests.support.hosts.sshd import check_requirements
from tests.support.masters import ROOT, find_program, need, needs_root

SETUP = r"""
mkdir bin && PATH=$HOME/bin:$PATH &&
printf '#!/bin/sh\n[ "$*" = ssh-config ] && cat "$HOME/config"\n' >bin/vagrant &&
chmod +x bin/vagrant &&
cat <(cd "$LOWSUPER" && exec python -m tests.support.hosts.sshd "$HOME") >config
"""
# Like the official entry point, it trusts loopback addresses by default, first runs a server that
# has only a Unix socket, and from version 18 on refuses a mount on the earlier data directory.
POSTGRES = """#!/bin/sh -e
old=/var/lib/postgresql/data
test $PGDATA = $old || ! grep " $old " /proc/mounts || exit 1
echo "$POSTGRES_PASSWORD" >/tmp/password
initdb --no-sync -U postgres --pwfile /tmp/password $POSTGRES_INITDB_ARGS
pg_ctl -o "-c listen_addresses=" start
psql -U postgres -c "create table ready as select $PG_MAJOR"
pg_ctl stop
echo host all all all scram-sha-256 >>$PGDATA/pg_hba.conf
exec postgres -c listen_addresses=0.0.0.0
"""
SUITE = """
import os, subprocess, pytest

@pytest.mark.parametrize("number", range(2))
def test_servers(number):
    url = os.environ["DATABASE_URL"]
    version = subprocess.check_output(["psql", url, "-Atc", "table ready"], text=True)
    assert version.strip() == os.environ["PG_VERSION"]
    assert subprocess.call(["psql", url.replace(":test@", ":wrong@"), "-c", ""])
    assert subprocess.check_output(["redis-cli", "-u", os.environ["REDIS"], "ping"]) == b"PONG\\n"
"""
# Each of two runs writes its name, waits for the other run, and reads all names.
FIXED_PORTS_SUITE = """
sql() { PGPASSWORD=test psql -h localhost -U postgres -Atqc "$1"; }
sql "create table names as select '$1'::text"
redis-cli rpush names $1 >/dev/null
touch $1.written
timeout 60 sh -c 'until test -e first.written -a -e second.written; do sleep 0.05; done'
echo $(sql 'table names') $(redis-cli lrange names 0 -1)
"""
OWN_SERVERS = """
import select, socket
servers = [socket.create_server(("0.0.0.0", port)) for port in (5432, 6379)]
print("listening", flush=True)
print("reached", select.select(servers, [], [])[0][0].accept()[0].recv(5))
"""


@pytest.mark.slow
@needs_root
def test_guide(tmp_path):
    find_program("redis-server")
    find_program("mariadb-install-db")
    with IsolatedShell(tmp_path, {}) as shell:
        shell.run_guide("integration-tests.rst", timeout=120)


@pytest.mark.slow
@needs_root
def test_vagrant_guide(tmp_path):
    check_requirements()
    find_program("redis-server")
    with IsolatedShell(tmp_path, {"LOWSUPER": str(ROOT)}) as shell:
        shell.check(Step(SETUP))
        shell.run_guide("vagrant-tests.rst", timeout=120)
        shell.check(Step("lowsuper run -q services.ini -- lowsuper is-healthy", "...healthy..."))


def build_servers(directory: Path) -> None:
    """Build stand-ins for postgres:17, postgres:18 and redis:7 from Debian's programs."""
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    need(bool(servers), "postgresql")
    home = servers[-1].parents[1]
    programs = ("postgres", "initdb", "pg_ctl", "pg_isready", "psql")
    top = "/var/lib/postgresql"
    for version, data, volume in (("17", "data", f"{top}/data"), ("18", "18/docker", top)):
        build_image(
            directory / f"postgres-{version}.tar",
            *(f"{home}/bin/{name}" for name in programs),
            trees=[
                *(f"{home}/lib/{name}.so" for name in ("plpgsql", "dict_snowball")),
                *map(str, Path(f"/usr/share/postgresql/{home.name}").glob("[!m]*")),
                "/usr/share/zoneinfo/UTC",
            ],
            files={"/start": POSTGRES}
            | {name: {"uid": 4321} for name in ("/var/run/postgresql", top, volume)},
            Cmd=["/start"],
            Env=[f"PATH={home}/bin:/bin", f"PGDATA={top}/{data}", f"PG_MAJOR={version}"],
            ExposedPorts={"5432/tcp": {}},
            Volumes={volume: {}},
            User="app",
            StopSignal="SIGINT",
        )
    build_image(
        directory / "redis-7.tar",
        *("redis-server", "redis-cli"),
        files={"/data": {"uid": 4321}},
        Cmd=["redis-server", "--protected-mode", "no", "--logfile", "/dev/stdout"],
        Env=["PATH=/usr/bin:/bin"],
        WorkingDir="/data",
        User="app",
    )


@pytest.mark.slow
@needs_root
def test_images_work_at_the_first_try(tmp_path):
    require("pasta")
    steps = parse_guide((DOCS / "integration-tests.rst").read_text())
    (write,) = (each for each in steps if each.command.endswith(">images.ini"))
    (tmp_path / "test_a.py").write_text(SUITE)
    with UserHost(tmp_path) as host:
        host.set_up()
        host.start_registry()
        build_servers(tmp_path / "registry")
        host.check(write)
        host.output("install -m 644 ~/test_a.py .")
        host.output("busybox httpd -p 0.0.0.0:5432 && busybox httpd -p 0.0.0.0:6379")

        # The fixture in two workers, with an empty cache and a slow registry.
        options = "-n 2 -o lowsuper_file=images.ini -o usefixtures=services -o lowsuper_export=true"
        host.output("touch ~/registry/slow; export PG_VERSION=17")
        host.output(f"ann python -m pytest {options} >~/first 2>&1 & first=$!")
        host.wait("grep -s 'waiting for another' $(find /proc/[0-9]*/fd/2 -lname '/run/tmp/*')")
        host.output("rm ~/registry/slow")
        assert "2 passed" in host.output("wait $first; cat ~/first")
        assert host.count_downloads() == 2

        # The command of the guide, on a terminal.
        run = "lowsuper run images.ini -- python -m pytest"
        assert "2 passed" in host.output(f"PG_VERSION=18 ann {ON_TERMINAL} {run}")


@pytest.mark.slow
@needs_root
def test_two_runs_use_the_same_ports_beside_the_developers_servers(tmp_path):
    require("pasta")
    steps = parse_guide((DOCS / "integration-tests.rst").read_text())
    (write,) = (each for each in steps if each.command.endswith(">images.ini"))
    (tmp_path / "suite").write_text(FIXED_PORTS_SUITE)
    (tmp_path / "own.py").write_text(OWN_SERVERS)
    with UserHost(tmp_path) as host:
        host.set_up()
        host.start_registry()
        build_servers(tmp_path / "registry")
        host.check(write)
        host.output(r"sed -Ei '/^run-env/d; s/^publish = .*:(.*)/publish = \1:\1/' images.ini")
        host.output("install -m 644 ~/suite .; export PG_VERSION=17")
        host.output("ann lowsuper image pull images.ini")
        host.output("python ~/own.py >~/own.log &")
        host.wait("cat ~/own.log", "listening")

        run = "ann lowsuper run -q --private-localhost images.ini -- sh -e suite"
        for name in ("first", "second"):
            host.output(f"{run} {name} >~/{name} 2>&1 & {name}=$!")
        for name in ("first", "second"):
            host.wait(f"! kill -0 ${name}")
            assert host.output(f"cat ~/{name}; wait ${name}").endswith(f"{name} {name}\n")

        # The listeners report their first client.
        host.run("echo -n check >/dev/tcp/127.0.0.1/5432")
        host.wait("cat ~/own.log", "listening\nreached b'check'")
