"""Test PostgreSQL, which refuses to run as root and has a multiline pidfile."""

import glob
import grp
import pwd
import signal
import subprocess

import pytest
from once import find_shared, make_once

from tests.support.events import exited
from tests.support.masters import (
    find_program,
    is_alive,
    name_of,
    needs_root,
    send,
    status_of,
    wait_text,
)
from tests.support.polling import retry
from tests.support.programs.real_programs import (
    check_smart_lifecycle,
    kill_and_reap,
    read_pid,
    start_adopting,
    start_smart,
    stop_master_only,
)

SETTINGS = """
listen_addresses = ''
unix_socket_directories = '{directory}'
logging_collector = on
log_directory = '{directory}/log'
log_filename = 'server.log'
log_file_mode = 0644
shared_buffers = 1MB
max_connections = 10
fsync = off
"""

pytestmark = needs_root


class Cluster:
    """A new cluster of databases in a directory that the user postgres can reach."""

    def __init__(self, directory, shared):
        (binaries, *_) = sorted(glob.glob("/usr/lib/postgresql/*/bin/postgres"), reverse=True) or [
            find_program("postgres")
        ]
        self.binaries = binaries.removesuffix("/postgres")
        self.directory = directory
        self.data = directory / "db"
        self.pidfile = self.data / "postmaster.pid"
        self.command = f"{binaries} -D {self.data}"
        self._rows = 0
        template = make_once(shared / "postgresql", self._initialize)
        subprocess.run(["cp", "--archive", template, self.data], check=True)
        with (self.data / "postgresql.conf").open("a") as file:
            file.write(SETTINGS.format(directory=directory))

    def _initialize(self, template):
        self._run("initdb", "-D", self.data, "--no-sync", "--auth=trust", "--locale=C")
        subprocess.run(["mv", self.data, template], check=True)

    def _run(self, program, *arguments):
        return subprocess.run(
            [f"{self.binaries}/{program}", *arguments],
            cwd=self.directory,
            user="postgres",
            group="postgres",
            extra_groups=[],
            capture_output=True,
            text=True,
            check=program != "psql",
        )

    def query(self, text):
        """Run a query, retrying until the newly started server responds."""
        words = ["-h", self.directory, "-d", "postgres", "-Atq", "-v", "ON_ERROR_STOP=1"]

        def run():
            done = self._run("psql", *words, "-c", text)
            assert done.returncode == 0, done.stderr
            return done.stdout.strip()

        return retry(run, AssertionError)

    def work(self):
        """Add a row to a table and check that the earlier rows exist."""
        self._rows += 1
        self.query("create table if not exists work (at timestamp default now())")
        self.query("insert into work default values")
        assert self.query("select count(*) from work") == str(self._rows)

    def shut_down(self):
        """Shut down gracefully; SIGKILL would leak a System V shared memory segment."""
        if not self.pidfile.exists():
            return
        lines = self.pidfile.read_text().splitlines()
        pid = int(lines[0])
        if is_alive(pid) and name_of(pid) == "postgres":
            kill_and_reap(pid, signal.SIGINT)
        elif len(lines) > 6:
            _, number = lines[6].split()
            subprocess.run(["ipcrm", "-m", number], check=False, capture_output=True)

    def wait_log(self, text):
        wait_text(self.data.parent / "log" / "server.log", text)

    def count_log(self, text):
        return (self.directory / "log" / "server.log").read_text().count(text)


@pytest.fixture
def cluster(open_masters, tmp_path_factory):
    try:
        pwd.getpwnam("postgres"), grp.getgrnam("postgres")
    except KeyError:
        pytest.fail("PostgreSQL is not installed; vagrant/provision.sh installs it")
    cluster = Cluster(open_masters.directory, find_shared(tmp_path_factory))
    open_masters.allow_survivors(cluster.shut_down)
    return cluster


def assert_is_postgres(pid):
    """Assert that a process retains no root credentials."""
    status = status_of(pid)
    user = pwd.getpwnam("postgres")
    assert status["Uid"].split() == [str(user.pw_uid)] * 4
    assert status["Gid"].split() == [str(user.pw_gid)] * 4
    assert "0" not in status["Groups"].split()


@pytest.mark.slow
def test_postgresql_full_lifecycle_with_uid_key(open_masters, cluster):
    _, pid = check_smart_lifecycle(
        open_masters,
        f"attach-daemon2 = cmd={cluster.command},pidfile={cluster.pidfile},uid=postgres,"
        "stopsignal=INT,name=db\n",
        name="db",
        pidfile=cluster.pidfile,
        work=cluster.work,
    )
    assert_is_postgres(pid)


@pytest.mark.slow
def test_postgresql_full_lifecycle_with_master_uid(open_masters, cluster):
    """The example of uWSGI's documentation: the master itself becomes postgres."""
    master, pid = check_smart_lifecycle(
        open_masters,
        f"uid = postgres\nsmart-attach-daemon = {cluster.pidfile} {cluster.command}\n",
        name="postgres",
        pidfile=cluster.pidfile,
        work=cluster.work,
    )
    assert_is_postgres(master.pid)
    assert_is_postgres(pid)


def test_postgresql_notifies_when_it_accepts_queries(open_masters, cluster):
    """Debian builds it with libsystemd; its socket would be there earlier."""
    text = f"[daemon:db]\ncommand = {cluster.command}\nuid = postgres\nstop-signal = INT\n"
    master = open_masters.begin(text + "ready = notify\nstart-timeout = 20s\n")
    pid = master.wait_started("db")
    master.wait_event("DaemonReady", name="db", pid=pid)
    assert cluster.query("select 1") == "1"
    assert master.stop() == 0


def test_touch_shuts_postgresql_down_cleanly_and_starts_it_again(open_masters, cluster):
    touched = open_masters.directory / "touched"
    touched.write_text("")
    text = (
        f"[daemon:db]\ncommand = {cluster.command}\npidfile = {cluster.pidfile}\n"
        f"uid = postgres\nstop-signal = INT\ntouch = {touched}\n"
    )
    master, first = start_smart(open_masters, text, "db")
    cluster.work()
    touched.touch()
    second = master.wait_started("db")
    assert second == read_pid(cluster.pidfile) != first
    cluster.work()
    assert cluster.count_log("received fast shutdown request") == 1
    assert cluster.count_log("database system is shut down") == 1

    # The same applies to an adopted instance.
    stop_master_only(master, "db", second)
    master = start_adopting(open_masters, text, "db", second)
    touched.touch()
    third = master.wait_started("db")
    assert third == read_pid(cluster.pidfile) != second
    cluster.work()
    assert cluster.count_log("received fast shutdown request") == 2
    assert cluster.count_log("database system is shut down") == 2
    assert not cluster.count_log("was interrupted")


@pytest.mark.slow
def test_notified_postgresql_shuts_down_cleanly_with_its_master(open_masters, cluster):
    text = (
        f"attach-daemon2 = cmd={cluster.command},pidfile={cluster.pidfile},uid=postgres,"
        "stopsignal=INT,reloadsignal=HUP,notifypid,name=db\n"
    )
    master, pid = start_smart(open_masters, text, "db")
    cluster.work()
    # At a reload it reads its settings again.
    master.signal(signal.SIGHUP)
    master.wait_event(
        "DaemonLeftRunning", name="db", reason="reload", pid=pid, signal=signal.SIGHUP
    )
    cluster.wait_log("received SIGHUP, reloading configuration files")
    cluster.work()
    assert master.stop() == 0
    assert master.has_event(
        "DaemonLeftRunning", name="db", reason="stop", pid=pid, signal=signal.SIGINT
    )
    # The master did not wait for the shutdown.
    cluster.wait_log("received fast shutdown request")
    cluster.wait_log("database system is shut down")
    assert not cluster.count_log("was interrupted")


@pytest.mark.slow
def test_shut_down_postgresql_is_restarted(open_masters, cluster):
    """An external shutdown removes the pidfile before the process exits.

    The removal alone is not a crash.
    """
    text = (
        f"attach-daemon2 = cmd={cluster.command},pidfile={cluster.pidfile},uid=postgres,name=db\n"
    )
    master, pid = start_smart(open_masters, text, "db")
    cluster.work()
    send(pid, signal.SIGINT)
    master.wait_event("DaemonDied", name="db", pid=pid, status=exited(0))
    new = master.wait_started("db")
    assert new == read_pid(cluster.pidfile) != pid
    cluster.work()
    assert cluster.count_log("database system is shut down") == 1
