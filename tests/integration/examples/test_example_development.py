"""`example development` with PostgreSQL, in two checkouts that have the same ports."""

from __future__ import annotations

import pytest

from tests.support.guides import IsolatedShell, Step
from tests.support.masters import find_program, needs_root

LONG = "d" * 120  # more than the path of a Unix socket can have
COUNT = (
    """lowsuper exec migrate -- sh -c 'psql -XAtc "select count(*) from notes" "$DATABASE_URL"'"""
)


@pytest.mark.slow
@needs_root
def test_second_checkout_never_migrates_the_database_of_the_first(open_masters):
    find_program("pg_isready")
    steps = (
        Step(f"mkdir -p {LONG}/one {LONG}/two && cd {LONG}/one"),
        Step("lowsuper example development | tee ../two/lowsuper.ini >lowsuper.ini"),
        Step("touch app.py worker.py ../two/app.py ../two/worker.py"),
        Step("echo 'create table notes (x int)' >schema.sql"),
        Step("echo 'drop table if exists notes' >../two/schema.sql"),
        Step("lowsuper run -d master.log --only migrate && lowsuper wait -q migrate"),
        Step("cd ../two && lowsuper run -d master.log --only migrate"),
        Step("grep -q 'Address already in use' master.log", retry=True),
        # The probe is what matters, since it need not win the race against the failing server.
        Step("probe=$(sed -n 's/^ready = exec://p' lowsuper.ini | sed 's/%(db-port)/5433/')"),
        Step("! $probe && cd ../one && $probe"),
        Step(COUNT, "0"),
        Step("cd ../two && echo DB_PORT=5434 >.env && lowsuper apply -q", "..."),
        Step("lowsuper wait -q migrate && cd ../one"),
        Step(COUNT, "0"),
    )
    with IsolatedShell(open_masters.directory) as shell:
        for step in steps:
            shell.check(step)


@pytest.mark.slow
@needs_root
@pytest.mark.parametrize("existing", [".data", ".data/new/base"])
def test_user_starts_with_an_empty_directory_or_after_an_interrupted_initdb(open_masters, existing):
    find_program("pg_isready")
    as_user = "LOWSUPER_RUNTIME_DIR=$PWD/run setpriv --reuid nobody --regid nogroup --clear-groups"
    steps = (
        Step("mkdir project && cd project && lowsuper example development >lowsuper.ini"),
        Step(f"touch app.py worker.py schema.sql && mkdir -p {existing} && chmod 755 .data"),
        Step("chown -R nobody ."),
        Step(f"{as_user} lowsuper run -q --only migrate -- true"),
    )
    with IsolatedShell(open_masters.directory) as shell:
        for step in steps:
            shell.check(step)


@pytest.mark.slow
@needs_root
def test_redis_templates_and_an_edit_of_the_variables(open_masters):
    find_program("pg_isready")
    find_program("redis-server")
    servers = "for d in db redis; do lowsuper exec $d -- printenv MAINPID; done"
    steps = (
        Step(r"lowsuper example development | sed 's/^;\([^ ]\)/\1/' >lowsuper.ini"),
        Step("sed -i '/^ready = tcp/d; s/^command = python3 .*/command = sh app/' lowsuper.ini"),
        Step("""echo 'redis-cli -u "$REDIS_URL" incr "$KEY"; exec sleep 1000' >app"""),
        Step("""grep -o 'REDIS_[A-Z]*=[^ ]*' lowsuper.ini >.env && echo KEY=one >>.env"""),
        Step("mkdir -p notes/templates/notes && touch schema.sql"),
        Step("lowsuper run -d master.log && lowsuper start -q --all"),
        Step("redis-cli -s .redis.sock get one", "2", retry=True),
        Step("echo page >notes/templates/notes/page.html"),
        Step("redis-cli -s .redis.sock get one", "4", retry=True),
        Step(f"before=$({servers}) && echo KEY=two >>.env && lowsuper apply -q"),
        Step("redis-cli -s .redis.sock get two", "2", retry=True),
        Step(f'test "$before" = "$({servers})"'),
    )
    with IsolatedShell(open_masters.directory) as shell:
        for step in steps:
            shell.check(step)
