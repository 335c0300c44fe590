"""The migrations in lowsuper-uwsgi(7), performed on a real uWSGI that is serving requests."""

from __future__ import annotations

import shutil

import pytest

from tests.support.guides import DOCS, IsolatedShell, Step, parse_guide
from tests.support.masters import needs_root

pytestmark = [needs_root, pytest.mark.skipif(not shutil.which("uwsgi"), reason="needs: uwsgi")]

CLIENT = r"""
request() (
    exec 3<>/dev/tcp/127.0.0.1/8080 && cat request >&3 && grep -q hello <&3
)
send_requests() {
    until [ -e enough ]; do
        if request; then echo ok; else echo failed; fi
        sleep 0.1
    done >results
}
printf 'GET /page HTTP/1.0\r\n\r\n' >request; mkdir public; echo hello >public/page
"""
DAEMON_USERS = "ps -o user= -p $(pgrep -d, -fx 'sleep 1000')"
SERVER_FILES = "cat site.pid && stat -c %i site.fifo && stat -c %y started"


@pytest.fixture
def shell(open_masters):
    directory = open_masters.directory / "site"
    directory.mkdir()
    shutil.chown(directory, "www-data")
    with IsolatedShell(directory) as shell:
        shell.check(Step(CLIENT))
        yield shell


def start_requests(shell):
    shell.check(Step("request", retry=True))
    shell.check(Step("rm -f enough results; send_requests & client=$!"))
    shell.check(Step("test -s results", retry=True))


def assert_no_request_failed(shell):
    shell.check(Step("request && touch enough && wait $client && sort -u results", "ok"))


@pytest.mark.slow
def test_both_migrations(shell):
    beside, under = (DOCS / "lowsuper-uwsgi.7.rst").read_text().split("RUNNING UWSGI UNDER")
    write, start_uwsgi, *move, start_lowsuper, wait = parse_guide(beside)
    shell.check(write)
    shell.check(start_uwsgi)
    start_requests(shell)
    shell.check(Step(f"test -p site.fifo && {DAEMON_USERS}", "www-data", retry=True))
    for step in move:
        shell.check(step)
    shell.check(Step("grep -c 'Stats server enabled' site.log", "2", retry=True))
    shell.check(Step("ls -l /proc/$(cat site.pid)/fd | grep -q 'site.fifo$'", retry=True))
    files = Step(SERVER_FILES, shell.run(SERVER_FILES)[1])
    shutdown = Step("lowsuper -n daemons.ini shutdown", "...")
    for step in (start_lowsuper, wait, files, shutdown, files, start_lowsuper, wait):
        shell.check(step)
    shell.check(Step(DAEMON_USERS, "www-data"))
    assert_no_request_failed(shell)

    *supervise, reload = parse_guide(under)
    for step in supervise:
        shell.check(step)
    start_requests(shell)
    shell.check(reload)
    shell.check(Step("grep -c 'Stats server enabled' daemons.log", "2", retry=True))
    assert_no_request_failed(shell)
    shell.check(Step("lowsuper -n daemons.ini is-healthy", "healthy"))
    # The shell's timeout is shorter than stop_timeout, so SIGKILL cannot make this pass.
    shell.check(Step("lowsuper -n daemons.ini stop uwsgi && ! request", "..."))


def test_vassal_of_debians_emperor(shell):
    vassals = "etc/uwsgi-emperor/vassals"
    setup = f"""
mkdir -p {vassals}
cat >{vassals}/shop.ini <<END
[uwsgi]
master = true
http-socket = 127.0.0.1:8080
plugin = 0:notfound
static-map = /=$PWD/public
attach-daemon = exec sleep 1000
END
touch -d '1 minute ago' {vassals}/shop.ini
cat >emperor.ini <<END
[daemon:emperor]
command = uwsgi --emperor $PWD/{vassals} --emperor-freq 1 --uid www-data --gid www-data
stopsignal = INT
stop_group = false
stop_timeout = 100
END
lowsuper emperor.ini --daemonize emperor.log
"""
    shell.check(Step(setup, "..."))
    start_requests(shell)
    shell.check(Step(DAEMON_USERS, "www-data", retry=True))
    identity = "pid=$(pgrep -fx 'sleep 1000') && ps -o user,group $pid && readlink /proc/$pid/cwd"
    before = shell.run(identity)[1]
    shell.check(Step(f"lowsuper convert {vassals}/shop.ini >shop.ini", "..."))
    shell.check(Step(f"sed -i /^attach/d {vassals}/shop.ini"))
    shell.check(Step("! pgrep -fx 'sleep 1000'", retry=True))
    shell.check(Step("lowsuper shop.ini --daemonize shop.log", "..."))
    shell.check(Step(identity, before, retry=True))
    assert_no_request_failed(shell)
    shell.check(Step("lowsuper -n emperor.ini stop emperor && ! request", "..."))


@pytest.mark.slow
def test_daemon_that_requires_uwsgi_waits_for_its_migration(shell):
    guide = (DOCS / "lowsuper-uwsgi.7.rst").read_text()
    append, *_ = parse_guide(guide.partition("RUNNING UWSGI UNDER")[2])
    setup = """
cat >site.ini <<END
[uwsgi]
master = true
http-socket = 127.0.0.1:8080
plugin = 0:notfound
hook-pre-app = exec:sleep 0.5; echo migration >>order
attach-daemon = echo worker >>order; exec sleep 1000
END
uwsgi site.ini 2>site.log & uwsgi=$!
"""
    in_order = Step("cat order", "migration worker", retry=True)
    shell.check(Step(setup))
    shell.check(in_order)
    shell.check(Step("kill -INT $uwsgi; wait $uwsgi; rm order"))
    shell.check(Step("lowsuper convert site.ini 2>&1 >daemons.ini", "...requires = uwsgi..."))
    shell.check(Step("sed -i /^attach/d site.ini; echo 'requires = uwsgi' >>daemons.ini"))
    shell.check(append)
    shell.check(Step("sed -i 's/ --need-app//' daemons.ini"))  # this uWSGI has no application
    shell.check(Step("lowsuper daemons.ini --daemonize daemons.log", "..."))
    shell.check(in_order)
