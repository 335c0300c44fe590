"""`run --private-localhost` keeps a command from the host's servers."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from lowsuper.core.spec.publish import INTERFACE
from tests.support.hosts.images import require
from tests.support.hosts.rootless import IMAGE, UserHost
from tests.support.masters import IS_ROOT, need

pytestmark = pytest.mark.slow
OPTION = "--private-localhost"
RUN = f"lowsuper run -q {OPTION} app.ini --"
WEB = (
    *("[daemon:web]", IMAGE, "network = n", "publish = 8080:80"),
    *("command = httpd -f -h /var/lib/app", "ready = http://127.0.0.1:80/seed"),
)
GET = "curl -sS 127.0.0.1:8080/seed"
UPLINK = """ip link add uplink up type veth peer name router && ip link set router up &&
ip address add 10.9.0.2/24 dev uplink && ip route add default via 10.9.0.1 &&
ip address add 169.254.7.7/16 scope link dev uplink && ip address add fe80::7/64 dev uplink nodad"""
both_users = pytest.mark.parametrize("user", ["ann", "root"])


@pytest.fixture
def host(tmp_path):
    need(IS_ROOT, "root")
    require("pasta")
    with UserHost(tmp_path) as found:
        found.set_up()
        found.output('root() { "$@"; }; mount -t tmpfs -o mode=755 lib /var/lib')
        found.output("busybox httpd -p 8080 -h /run/etc")  # on all addresses
        yield found


@both_users
def test_command_gets_the_port_and_keeps_its_user(host, user):
    host.write(*WEB, owner=user)
    assert host.output(f"{user} {RUN} sh -c '{GET}; id -un'").endswith(f"seed\n{user}\n")


@both_users
def test_default_sockets_are_hidden(host, user):
    shared = f"/tmp/.s.PGSQL.{100000 + os.getpid()}"  # /tmp is the real one; no port is so high
    paths = f"/run/postgresql/.s.PGSQL.5432 /run/mysqld/mysqld.sock {shared}"
    paths += " /run/mysql/mysql.sock"
    bind = "import socket, sys; [socket.socket(socket.AF_UNIX).bind(x) for x in sys.argv[1:]]"
    find = f"sh -c 'for each in {paths}; do test -S $each && echo $each; done; true'"
    try:
        host.output(f"mkdir /run/postgresql /run/mysqld /run/mysql && python -c '{bind}' {paths}")
        assert host.output(f"{user} lowsuper run -q -- {find}").split() == paths.split()
        assert host.output(f"{user} lowsuper run -q {OPTION} -- {find}") == ""
    finally:
        Path(shared).unlink(missing_ok=True)


@both_users
def test_socket_behind_a_link_is_hidden_under_both_names(host, user):
    link = f"/tmp/.s.PGSQL.{200000 + os.getpid()}"
    paths = f"{link} /run/own/first /run/mysqld/mysqld.sock /run/own/second"
    bind = "import socket, sys; [socket.socket(socket.AF_UNIX).bind(x) for x in sys.argv[1:]]"
    find = f"sh -c 'for each in {paths}; do test -S $each && echo $each; done; true'"
    try:
        host.output(
            f"mkdir /run/own /run/mysqld && python -c '{bind}' /run/own/first /run/own/second"
        )
        host.output(f"ln -s /run/own/first {link} && ln -s ../own/second /run/mysqld/mysqld.sock")
        assert host.output(f"{user} lowsuper run -q -- {find}").split() == paths.split()
        assert host.output(f"{user} lowsuper run -q {OPTION} -- {find}") == ""
    finally:
        Path(link).unlink(missing_ok=True)


@both_users
def test_only_needed_and_allowed_sockets_stay_in_reach(host, user):
    hidden = "/run/a/b/own /run/alias/b/own /run/a/c/container /run/postgresql/.s.PGSQL.1"
    kept = "/run/a/b/agent /run/nscd/socket /run/postgresql/.s.PGSQL.2"
    serve = (
        "import os, socket, sys, time; "
        "servers = [socket.create_server(x, family=socket.AF_UNIX) for x in sys.argv[1:]]; "
        "os.fork() or time.sleep(1000)"
    )
    host.output("(cd /run && mkdir -p a/b a/c alias inside nscd postgresql)")
    host.output("mount --bind /run/a /run/alias")
    host.output(f"python -c '{serve}' /run/a/b/own /run/postgresql/.s.PGSQL.1 {kept}")
    inside = 'mount --bind /run/a/c /run/inside && python -c "$0" /run/inside/container'
    host.output(f"unshare --mount --net sh -c '{inside}' '{serve}'")
    find = f"sh -c 'for each in {hidden} {kept}; do test -S $each && echo $each; done; true'"
    assert host.output(f"{user} {find}").split() == f"{hidden} {kept}".split()
    run = f"{user} lowsuper run -q {OPTION} --allow-socket /run/a/b/agent --allow-socket"
    assert host.output(f"{run} /run/postgresql/.s.PGSQL.2 -- {find}").split() == kept.split()
    assert "/run/typo" in host.output(f"{run} /run/typo -- true", 125)


def test_daemon_without_an_image_reaches_no_server_but_replaces_its_own_socket(host):
    serve = (
        "import os, socket, sys, time; "
        "servers = [socket.create_server(x, family=socket.AF_UNIX) for x in sys.argv[1:]]; "
        "servers.pop().close(); os.fork() or time.sleep(1000)"
    )
    host.output(f"mkdir /run/a && python -c '{serve}' /run/a/db /run/a/agent /run/a/stale")
    script = "test -S /run/a/agent && test -c /run/a/db && rm /run/a/stale && exec sleep 1000"
    daemon = ("[daemon:migrate]", "network = n", f"command = sh -c '{script}'")
    host.write(*daemon, "ready = exec:test ! -e /run/a/stale", owner="root")
    host.output(f"lowsuper run -q {OPTION} --allow-socket /run/a/agent app.ini -- true")


def test_chmod_of_a_hidden_socket_spares_the_null_device(host):
    serve = (
        "import os, socket, time; "
        'server = socket.create_server("/run/db", family=socket.AF_UNIX); '
        "os.fork() or time.sleep(1000)"
    )
    host.output("mknod -m 666 /run/null c 1 3 && mount --bind /run/null /dev/null")
    host.output(f"python -c '{serve}'")
    chmod = "sh -c 'chmod 660 /run/db; test -c /run/db'"
    host.write("[daemon:a]", "type = oneshot", "network = n", f"command = {chmod}", owner="root")
    host.output(f"{RUN} {chmod}")
    assert host.output("stat -c %a /dev/null") == "666\n"


def test_sockets_are_hidden_without_mount_setattr(host):
    need(shutil.which("strace"), "strace")
    serve = (
        "import os, socket, time; "
        'server = socket.create_server("/run/db", family=socket.AF_UNIX); '
        "os.fork() or time.sleep(1000)"
    )
    host.output("mknod -m 666 /run/null c 1 3 && mount --bind /run/null /dev/null")
    host.output(f"python -c '{serve}'")
    strace = "strace -f -o /dev/null -e trace=mount_setattr -e inject=mount_setattr:error=ENOSYS"
    chmod = "sh -c 'test -c /run/db && ! chmod 660 /run/db'"
    host.output(f"{strace} lowsuper run -q {OPTION} -- {chmod}")


@both_users
def test_hosts_other_addresses_are_out_of_reach(host, user):
    host.output(UPLINK)
    host.write(*WEB, owner=user)
    connect = "nc -w 5 $each 8080 </dev/null 2>&1"
    script = f"for each; do busybox {connect}; lowsuper exec web -- {connect}; done; true"
    addresses = f"10.9.0.2 169.254.7.7 fe80::7%{INTERFACE}"
    output = host.output(f"{user} {RUN} sh -c '{script}' sh {addresses}")
    assert output.count("Network is unreachable") == 6, output


@both_users
def test_ports_stay_private_whatever_the_master_is_told(host, user):
    host.write(*WEB, owner=user)
    steps = ("restart web", "restart net-n", "reload", "stop net-n", "start web")
    script = [
        *(f"lowsuper {each}" for each in steps),
        "if lowsuper reexec; then exit 1; fi",
        GET,
        "sed -i s/=.n$/=other/ app.ini; echo publish = 8081:80 >>app.ini; lowsuper apply",
        f"{GET}; curl -sS 127.0.0.1:8081/seed",
    ]
    output = host.output(f"{user} {RUN} sh -ec '{'; '.join(script)}'")
    assert output.splitlines().count("seed") == 3, output


@both_users
@pytest.mark.parametrize("verb", ["apply", "reload"])
def test_refusals_hold_for_a_new_configuration(host, user, verb):
    host.write(*WEB, owner=user)
    added = "mounts = %(here)/data:/data:copy\\n[daemon:job]\\ncommand = touch ran\\n"
    script = f'printf %b "{added}" >>app.ini; ! lowsuper {verb} && {GET}'
    output = host.output(f"{user} {RUN} sh -c '{script}' 2>&1")
    assert "app.ini:9: error: web: " in output
    assert f"app.ini:10: error: job: [daemon:job]: with {OPTION}" in output
    host.output("test ! -e ran -a ! -e data")


def test_left_out_daemon_is_refused(host):
    host.write(*WEB, "[daemon:job]", "command = true")
    assert OPTION in host.output(f"ann lowsuper run {OPTION} --only web app.ini -- true", 78)


def test_missing_requirement_is_explained(host):
    output = host.output(f"as bob lowsuper run {OPTION} -- true", 125)
    assert OPTION in output
    assert "usermod --add-subuids" in output
    host.output("chmod 600 /dev/net/tun")
    assert "chmod 666" in host.output(f"ann lowsuper run {OPTION} -- true", 125)


def test_proxy_on_this_host_causes_a_warning(host):
    run = f"ann lowsuper run -q {OPTION} -- true"
    clean = "unset $(env | grep -io '^[a-z]*_proxy');"
    output = host.output(f"{clean} https_proxy=http://ann:secret@127.0.0.1:3128 {run}")
    assert "https_proxy" in output
    assert OPTION in output
    assert "secret" not in output
    assert host.output(f"https_proxy=http://192.0.2.1:3128 {run}") == ""


def test_nothing_changes_without_the_option(host):
    host.write(*WEB)
    assert OPTION in host.output("ann lowsuper run app.ini -- true", 125)
    assert OPTION not in host.output("ann lowsuper check app.ini")

    # A module of the option cannot be loaded by any fork, and a member reaches the host.
    modules = ("session.localhost", "session.localhost_rules", "network.host_addresses")
    modules = tuple(f"lowsuper.{each}" for each in modules)
    program = f"import sys; sys.modules.update(dict.fromkeys({modules})); import lowsuper.cli as c"
    run = f'ann python -c "{program}; sys.exit(c.main(sys.argv[1:]))" run -q'
    host.output(f"{UPLINK} && sed -i s/8080:80/8081:80/ app.ini")
    script = "lowsuper apply; lowsuper exec web -- nc -w 5 10.9.0.2 8080 </dev/null"
    host.output(f"{run} app.ini -- sh -ec '{script}'")
    assert modules[0] in host.run(f"{run} {OPTION} app.ini -- true")[1]


@both_users
def test_pasta_exits_after_a_killed_run_without_its_parent_death_signal(host, user):
    # The kernel clears that signal when it attaches pasta's AppArmor profile.
    wrapper = f'#!/bin/sh\nexec {require("setpriv")} --pdeathsig clear {require("pasta")} "$@"\n'
    (host.directory / "pasta").write_text(wrapper)
    host.output("install -D ~/pasta /run/bin/pasta; PATH=/run/bin:$PATH")
    host.output(f"{user} lowsuper run {OPTION} -- sh -c 'touch started; sleep 100' &")
    host.wait("test -e started")
    host.output("read -r pid _ _ front _ < <(grep -hs '^[0-9]* (pas[st]' /proc/[0-9]*/stat)")
    host.output("kill -KILL $front")
    host.wait("! grep -qs '^State:.[^Z]' /proc/$pid/status")
