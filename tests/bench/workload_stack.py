"""A web stack

``lowsuper run -- true`` starts PostgreSQL, a migration, gunicorn and nginx, each when the previous
one is ready, and stops them again. The probes are ``exec:pg_isready`` and ``http://``. The script
does the same without a supervisor, and tries each probe every 10 ms. The application takes from 1
to 2 seconds to load, another time in each round, so that no retry interval is favored. The values
are medians of 7 rounds.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

from tests.bench.harness import become_subreaper, kill_descendants
from tests.bench.peers import Lowsuper
from tests.bench.workload import Samples, Table
from tests.support.ports import free_port

TIME_LIMIT = 300
POLL_INTERVAL = 0.01
NOBODY = 65534
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
APPLICATION = """\
import os, time
time.sleep(float(os.environ["LOAD_TIME"]))
def application(_, start_response):
    start_response("200 OK", [])
    return []
"""


class Service(NamedTuple):
    name: str
    command: str
    ready: str = ""  # without a probe, it is a oneshot
    stop_signal: signal.Signals = signal.SIGTERM


def measure(quick: bool) -> Iterator[Table]:
    postgres = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
    if postgres is None or shutil.which("nginx") is None:
        sys.stderr.write("skipped: the stack needs PostgreSQL and nginx\n")
        return
    load_times = [0] if quick else [1 + step / 6 for step in range(7)]
    samples = Samples()
    become_subreaper()
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())
        stack.enter_context(contextlib.chdir(directory))
        stack.callback(kill_descendants)
        os.environ.update(HOME=directory, LOWSUPER_RUNTIME_DIR=f"{directory}/run", LOAD_TIME="0")
        services = prepare(Path(directory), postgres)
        run_supervised(services)  # fills the caches
        for load_time in load_times:
            os.environ["LOAD_TIME"] = str(load_time)
            for column, run in (("lowsuper", run_supervised), ("script", run_directly)):
                began = time.monotonic()
                run(services)
                elapsed = time.monotonic() - began
                samples.add("Start and stop the stack, ms", column, elapsed * 1000)
    yield Table("Stack", samples.medians(), "lowsuper")


def prepare(directory: Path, postgres: Path) -> list[Service]:
    """Create the database and the files, and return the services in their start order."""
    directory.chmod(0o755)
    data = directory / "data"
    data.mkdir(mode=0o700)
    os.chown(data, NOBODY, NOBODY)
    as_nobody = f"setpriv --reuid={NOBODY} --regid={NOBODY} --clear-groups"
    initdb = f"{as_nobody} {postgres}/initdb --no-sync --username=postgres {data}"
    subprocess.run(initdb.split(), check=True, **QUIET)
    backend = f"127.0.0.1:{free_port()}"
    frontend = f"127.0.0.1:{free_port()}"
    (directory / "migration.sql").write_text("CREATE TABLE IF NOT EXISTS items (id serial);\n")
    (directory / "slow.py").write_text(APPLICATION)
    (directory / "nginx.conf").write_text(
        "daemon off;\npid nginx.pid;\nevents {}\nhttp {\naccess_log off;\n"
        # Otherwise nginx changes the owner of the host's directories.
        + "".join(
            f"{x}_temp_path tmp;\n" for x in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        )
        + f"server {{ listen {frontend}; location / {{ proxy_pass http://{backend}; }} }}\n}}\n"
    )
    login = f"--host={data} --username=postgres"
    server = f"{as_nobody} {postgres}/postgres -F -D {data} -k {data} --listen_addresses="
    gunicorn = f"{sys.executable} -m gunicorn --preload --bind {backend} slow"
    return [
        Service("db", server, f"exec:{postgres}/pg_isready {login}", signal.SIGINT),
        Service("migration", f"{postgres}/psql {login} --file=migration.sql"),
        Service("app", gunicorn, f"http://{backend}/"),
        Service("proxy", f"nginx -e stderr -p {directory} -c nginx.conf", f"http://{frontend}/"),
    ]


def run_supervised(services: list[Service]) -> None:
    lines = ["[lowsuper]", "edition = 2"]
    for position, each in enumerate(services):
        lines += [f"[daemon:{each.name}]", f"command = {each.command}"]
        lines.append(f"stop_signal = {each.stop_signal.name}")
        lines.append(f"ready = {each.ready}" if each.ready else "type = oneshot")
        lines += [f"requires = {earlier.name}" for earlier in services[:position]]
    Path("stack.ini").write_text("\n".join(lines) + "\n")
    subprocess.run([Lowsuper.program, "run", "stack.ini", "--", "true"], check=True, **QUIET)


def run_directly(services: list[Service]) -> None:
    with contextlib.ExitStack() as stack:
        for each in services:
            if not each.ready:
                subprocess.run(each.command.split(), check=True, **QUIET)
                continue
            process = stack.enter_context(subprocess.Popen(each.command.split(), **QUIET))
            stack.callback(process.send_signal, each.stop_signal)
            while not passes(each.ready):
                assert process.poll() is None, f"{each.name} has exited"
                time.sleep(POLL_INTERVAL)


def passes(probe: str) -> bool:
    kind, _, target = probe.partition(":")
    if kind == "exec":
        return subprocess.call(target.split(), **QUIET) == 0
    with contextlib.closing(HTTPConnection(target.strip("/"))) as connection:
        try:
            connection.request("GET", "/")
        except ConnectionRefusedError:
            return False
        return connection.getresponse().status == 200
