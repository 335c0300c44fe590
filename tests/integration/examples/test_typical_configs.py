"""Test that typical uWSGI configurations have the same effect under lowsuper."""

import os
import resource
import stat

from tests.support.events import Event
from tests.support.masters import needs_root, replace_file, send, shown, wait_text

ORDINARY = """
die-on-term = true        ; stop at SIGTERM
reload-mercy = 60         # seconds
umask = 027               ; files
vacuum = "true"
chdir = {T}/current
processes = 4
harakiri = 30
emperor-use-clone = fs,pid
hook-post-fork = chdir:/nonexistent
max-fd = 300 ; files
limit-nproc = 4321
limit-as = 2048
logto = {T}/log
logfile-chmod = 644
for-readline = {T}/app.env
env = %(_)
endfor =
attach-daemon2 = cmd={D}/show.py {T}/shown,daemonize,name=one
"""


@needs_root
def test_application_file_starts_its_daemon_with_the_same_limits_and_variables(masters):
    top = masters.directory
    for release in ("one", "two"):
        (top / release).mkdir()
    (top / "current").symlink_to("one")
    replace_file(top / "app.env", "# settings\n\nDATABASE_URL=postgres://db/app\n")
    master = masters.begin(ORDINARY)
    first = shown(top / "shown")
    assert first["env"]["DATABASE_URL"] == "postgres://db/app"
    assert (first["cwd"], first["umask"]) == (str(top / "one"), 0o27)
    limits = {"NOFILE": 300, "NPROC": 4321, "AS": 2 << 30}
    for name, value in limits.items():
        number = getattr(resource, f"RLIMIT_{name}")
        assert resource.prlimit(first["pid"], number) == (value, value)
        assert resource.prlimit(master.pid, number) == resource.getrlimit(number)
    log = top / "log"
    wait_text(log, Event("StartupCompleted", count=1, failed=0))
    assert stat.S_IMODE(os.stat(log).st_mode) == 0o644

    (top / "next").symlink_to("two")
    (top / "next").rename(top / "current")
    (top / "shown").unlink()
    send(first["pid"], 9)  # it is started again without a reload
    assert shown(top / "shown")["cwd"] == str(top / "two")
    assert master.stop() == 0
