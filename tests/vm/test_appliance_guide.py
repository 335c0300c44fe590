"""The commands in the appliance guides work and print the output that they show."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import textwrap

import pytest
from built_appliances import CONFIG, build, call, run
from guide_appliance import GUIDE, find_block, without_usb
from machine import on_demand
from target import ARCHITECTURES, Target

from tests.support.guides import DOCS, IsolatedShell, Step


@on_demand
def test_guide(images, tmp_path):
    with IsolatedShell(tmp_path, {"LOWSUPER": str(DOCS.parent)}) as shell:
        # appliance.sh would first provision the host, which may require the network.
        # The delay after a failure keeps the retries from starving the guest.
        program = 'python "$LOWSUPER/vagrant/appliance/appliance.py"'
        shell.run(f'appliance() {{ {program} "$@" || {{ sleep 3; false; }}; }}')
        shell.run_guide("appliance.rst", timeout=600)
        # The SSH client prints a caution first.
        healthy = Step("appliance ssh --output v1 lowsuper is-healthy", "...healthy")
        shell.check(healthy, timeout=600)


NTP_SERVER = """
[daemon:server]
command = chronyd -dx -u root local allow 'cmdport 0' 'bindcmdaddress /' 'pidfile /run/server.pid'
start = manual
"""


@on_demand
def test_mdev_and_waiting_for_the_clock(images, tmp_path):
    recipes = map(find_block, ("[daemon:mdev]", "ttyUSB", "[daemon:set-clock]"))
    mdev, rules, clock = map(without_usb, recipes)
    (tmp_path / "rules").write_text(rules)
    clock, count = re.subn(r"pool \S+", "server 127.0.0.1", clock.replace("-t 60", "-t 15"))
    assert count == 2
    build(tmp_path, CONFIG + mdev + clock + NTP_SERVER, f"--add={tmp_path}/rules:/etc/mdev.conf")
    script = """
    until lowsuper is-active -q modem; do sleep 1; done
    lowsuper stop modem
    chown root /dev/ttyS1
    echo add >/sys/class/tty/ttyS1/uevent
    until lowsuper is-active -q modem; do sleep 1; done
    test "$(stat -c %U /dev/ttyS1) $(stat -c %a /dev/null)" = 'nobody 666'
    lowsuper wait set-clock --exited --timeout 100
    lowsuper is-active upload && exit 1
    lowsuper start server
    lowsuper wait upload --timeout 200
    """
    run(tmp_path, script)


HTTPS = """#!/usr/bin/python3
import http.server, ssl, threading, urllib.request

server = http.server.HTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("/srv/tls/certificate", "/srv/tls/key")
server.socket = context.wrap_socket(server.socket, server_side=True)
threading.Thread(target=server.serve_forever, daemon=True).start()
urllib.request.urlopen(f"https://localhost:{server.server_port}/")
"""


@on_demand
def test_certificates_time_zones_and_ring_buffer(images, tmp_path):
    (tls := tmp_path / "tls").mkdir()
    request = ("openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=localhost")
    call(*request, "-keyout", tls / "key", "-out", tls / "certificate")
    (tls / "fetch").write_text(HTTPS)
    (tls / "fetch").chmod(0o755)
    (app := tmp_path / "app").write_text("#!/bin/sh\necho no sensor >&2\nexit 1\n")
    app.chmod(0o755)
    additions = [f"{tls}:/srv/tls", f"{app}:/usr/bin/app"]
    for argument in re.findall(r"(?m)^ +--add (/\S+)", GUIDE):
        source, _, target = argument.partition(":")
        if source.endswith(".crt"):  # the server's certificate stands in for the public ones
            additions.append(f"{tls}/certificate:{target or source}")
        else:
            additions.append(argument)
    ring = re.search(r"(?m)^    \[daemon:app]\n.*\n    log = ring\n", GUIDE)[0]
    config = CONFIG.replace("logto = /data/log\nlog-maxsize = 1000000\n", "")
    config = config.partition("[daemon:app]")[0]
    build(tmp_path, config + textwrap.dedent(ring), *(f"--add={each}" for each in additions))
    script = """
    /srv/tls/fetch
    test "$(date -d @0 +%H) $(TZ=Asia/Tokyo date -d @0 +%H)" = '01 09'
    lowsuper logs app | grep 'no sensor'
    lowsuper why app | grep 'no sensor'
    """
    run(tmp_path, script)


@on_demand
def test_cross_compiling(images, tmp_path):
    target = Target(ARCHITECTURES["arm64"])
    (tmp_path / ".venv").symlink_to(sys.prefix)
    names = ("csrc", "docs", "lowsuper", "vagrant/appliance")
    subprocess.run(("cp", "-r", "--parents", *names, tmp_path), cwd=DOCS.parent, check=True)
    (script,) = re.findall(r"(?m)^    sysroot=.*\n(?:    .*\n)+", GUIDE)
    subprocess.run(("sh", "-ec", script), cwd=tmp_path, check=True)
    assert (tmp_path / "staging/usr/bin/lowsuper").exists()
    assert not (tmp_path / "staging/usr/share/doc").exists()
    package = tmp_path / "staging/usr/lib/python3/dist-packages/lowsuper"
    for name in ("lowsuper-init", "lowsuper-helper", "_native.abi3.so"):
        header = (package / name).read_bytes()
        assert header[18] == target.architecture.elf_machine
    subprocess.run((target.emulator, package / "lowsuper-init", "-V"), check=True)


@on_demand
def test_kernel_options_are_enabled_in_debians_kernel(images):
    kernel = Target(ARCHITECTURES["armhf"]).kernel
    config = kernel.with_name(kernel.name.replace("vmlinuz", "config")).read_text()
    table = GUIDE.partition("\n- Basic operation")[2].partition("\n\n")[0]
    options = set(re.findall(r"(?<= )[A-Z][A-Z0-9_]+\b(?!:)", table))
    assert options - set(re.findall(r"(?m)^CONFIG_(\w+)=[ym]", config)) == {"OABI_COMPAT"}


@on_demand
def test_dbus_avahi_openssh_and_a_local_override(images, tmp_path):
    if not all(map(shutil.which, ("dbus-daemon", "avahi-daemon", "sshd"))):
        pytest.skip("on demand: install dbus, avahi-daemon and openssh-server")
    main = re.sub(r"(?s)\[daemon:(ssh|update)].*?\n\n", "", find_block("[daemon:sensor]"))
    main = main.replace("/usr/bin/sensor", "sleep 1000")
    head, separator, inclusion = main.rpartition("[lowsuper]")
    config = head + find_block("[daemon:avahi]") + separator + inclusion
    options = re.search(r"``(--add /usr/share/dbus-1.*?)``", GUIDE)[1].split()
    build(tmp_path, config, "--roots", "--add=/usr/bin/dbus-send", *options)
    script = r"""
    lowsuper wait avahi sensor --timeout 200
    dbus-send --system --print-reply --dest=org.freedesktop.Avahi / \
      org.freedesktop.Avahi.Server.GetHostName | grep sensor
    grep 'avahi-daemon.*Successfully dropped root' /data/log
    lowsuper logs ssh | grep 'Accepted publickey for root'
    printf '[daemon:sensor]\ncommand = sleep 2000\n' >/data/local.ini
    lowsuper apply
    lowsuper why sensor | grep 'sleep 2000'
    lowsuper restart ssh
    lowsuper is-healthy
    """
    run(tmp_path, script)
