"""Test provisioning a VM with the vagrant/project template and running tests against it."""

from __future__ import annotations

import shutil
import subprocess

import pytest
from machine import ROOT, TIMEOUT, on_demand

pytestmark = [pytest.mark.xdist_group("machine"), on_demand]

PROJECT = ROOT / "vagrant/project"
# Stub out Vagrant's methods and print the commands that each machine would run.
READER = """
class Any
  def method_missing(name, *words, **options)
    puts options[:inline] if name == :provision
    self
  end
end
module Vagrant
  def self.configure(version) = yield(Any.new)
end
load ARGV[0]
"""
REDIS = "#!/bin/sh\nexec busybox nc -ll -p 6379 -e echo +PONG\n"
"""What the machine has in its place: no test reaches a mirror from there."""


def test_tests_of_a_project_find_its_daemons(machine, tmp_path):
    if not shutil.which("ruby"):
        pytest.skip("needs: ruby")
    command = ["ruby", "-e", READER, str(PROJECT / "Vagrantfile")]
    script = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
    machine.run("mkdir -p /vagrant; id redis || useradd --system redis")
    machine.write("/vagrant/services.ini", (PROJECT / "services.ini").read_text())
    machine.write("/usr/local/bin/redis-server", REDIS)
    machine.run("chmod 755 /usr/local/bin/redis-server")
    machine.write("/srv/provision", script)
    config = machine._command[machine._command.index("-F") + 1]
    try:
        machine.run("bash /srv/provision")
        done = subprocess.run(
            [
                *(
                    "sh",
                    PROJECT / "with-machine.sh",
                    "--ssh-config",
                    config,
                    "--machine",
                    machine.name,
                ),
                *("--port", "6379", "--keep-logs", tmp_path / "logs", "--"),
                *("sh", "-c", "busybox nc 127.0.0.1 $PORT_6379; exit 3"),
            ],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert done.stdout == "+PONG\n", done.stderr
        assert done.returncode == 3
        assert "is ready" in (tmp_path / "logs/redis.why").read_text()
        assert "redis: started" in (tmp_path / "logs/journal").read_text()
    finally:
        machine.run(
            "systemctl disable --now lowsuper@services\n"
            "rm -r /vagrant /etc/lowsuper/services.ini /usr/local/bin/redis-server /srv/provision\n"
            "userdel redis",
            check=False,
        )
