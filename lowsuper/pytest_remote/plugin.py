"""The pytest hooks behind --lowsuper-vagrant and --lowsuper-ssh-config.

They ask a subprocess, `machine.Machine`, to operate the machine. It runs ssh, and through that the
`agent.Agent`, which launches the daemons. The tests get a `client.RemoteClient` for their master.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
lazy from typing import Any

import pytest

from lowsuper.client.connection import ClientError
from lowsuper.client.launch import LaunchError, list_launched
from lowsuper.client.launcher import DEFAULT_TIMEOUT
from lowsuper.client.overrides import Overrides
from lowsuper.client.program import find_package
from lowsuper.pytest_remote.channel import Channel, MachineError
from lowsuper.pytest_remote.client import PidGuard, RemoteClient, RemoteRun
lazy from lowsuper.client.launch import Launched

PROGRAM = (
    "import sys; sys.path.append(sys.argv.pop()); "
    "from lowsuper.pytest_remote.machine import main; main()"
)
"""Runs `Machine` from this copy of lowsuper, whose directory is the last argument."""
WORKER_KEY = "lowsuper_machine"  # in the data that pytest-xdist sends to a worker


def query_vagrant(machine: str, directory: Path) -> bytes:
    """Return the ssh configuration of a running Vagrant machine, or of all if none is named."""
    command = ["vagrant", "ssh-config", *([machine] if machine else [])]
    try:
        result = subprocess.run(
            command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, check=False
        )
    except OSError as error:
        text = f"cannot run vagrant: {error.strerror}; install it or use --lowsuper-ssh-config"
        raise pytest.UsageError(text) from None
    start = re.search(rb"(?m)^Host ", result.stdout)  # Vagrant's plugins may print notices first
    if result.returncode or start is None:
        reason = (result.stderr or result.stdout).decode("utf-8", "replace").strip()
        raise pytest.UsageError(f"{' '.join(command)} failed; run vagrant up first:\n{reason}")
    return result.stdout[start.start() :]


def choose_host(path: Path, machine: str) -> str:
    """Return the named machine, or else the only host of an ssh configuration.

    The lines `Host *`, `Host web web.example` and `host="web"` give `web`: only the first name of
    a line counts, and a pattern names no machine.
    """
    try:  # even for a named machine, so that a wrong path fails before the first test
        text = path.read_text("utf-8", "replace")
    except OSError as error:
        raise pytest.UsageError(f"cannot read {path}: {error.strerror}") from None
    if machine:
        return machine
    patterns = re.findall(r'(?im)^\s*Host[\s=]+"?([^\s"]+)', text)
    hosts: list[str] = sorted({each for each in patterns if not re.search("[*?!]", each)})
    if len(hosts) != 1:
        problem = f"several machines: {', '.join(hosts)}" if hosts else f"no Host entry in {path}"
        raise pytest.UsageError(f"{problem}; choose a machine with --lowsuper-vagrant=MACHINE")
    return hosts[0]


class MachinePlugin:
    """Finds the machine when the session starts, and logs in when a test first needs it."""

    def __init__(self, config: pytest.Config, masters: list[Launched]) -> None:
        """Store the arguments. The client of the active launch is kept in `masters`."""
        self._config = config
        self._masters = masters
        self._ssh_config = self._host = self._login_error = ""
        self._guard: PidGuard | None = None  # set by the login
        self._channel = Channel()
        stdin, stdout = self._channel.child_fds
        # The new session lets the process clean up after Ctrl-C or SIGKILL for pytest's group.
        command = [sys.executable, "-P", "-c", PROGRAM, find_package()]
        self._process = subprocess.Popen(
            command, stdin=stdin, stdout=stdout, start_new_session=True
        )
        self._channel.close_child_fds()
        config.add_cleanup(self.pytest_sessionfinish)  # a usage error skips that hook

    def _call(self, method: str, **arguments: object) -> Any:  # noqa: ANN401  # decoded JSON
        """Call a method of `Machine`."""
        try:
            return self._channel.call(method, **arguments)
        except EOFError:
            raise MachineError(
                f"the process that operates machine {self._host} has exited"
            ) from None

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self) -> None:
        """Find the machine. Workers reuse the result, since Vagrant rejects concurrent commands."""
        config = self._config
        if hasattr(config, "workerinput"):  # this is a worker of pytest-xdist
            self._ssh_config, self._host = config.workerinput[WORKER_KEY]
            return
        machine = config.option.lowsuper_vagrant
        file = config.option.lowsuper_ssh_config
        if file is None:
            text = query_vagrant(machine, config.rootpath).decode("utf-8", "surrogateescape")
            path = Path(self._call("save_config", text=text))
        else:
            # The shell leaves the tilde in --lowsuper-ssh-config=~/FILE.
            path = config.invocation_params.dir / os.path.expanduser(file)
        self._ssh_config, self._host = str(path), choose_host(path, machine)

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node: Any) -> None:  # noqa: ANN401  # xdist is optional
        """Pass the machine to a pytest-xdist worker."""
        node.workerinput[WORKER_KEY] = self._ssh_config, self._host

    def pytest_report_header(self) -> str:
        """Show where the daemons run."""
        return f"lowsuper: services run in machine {self._host}"

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Fail a test that passed while its daemons were unreachable or not in the machine."""
        uses_services = "services" in getattr(item, "fixturenames", ())
        has_only_local_daemons = bool(list_launched()) and not self._masters
        if uses_services and has_only_local_daemons:
            text = (
                f"the project's own services fixture ran its daemons locally, not in {self._host}; "
                "remove that fixture, or let it request the plugin's services fixture"
            )
            pytest.fail(text, pytrace=False)
        try:
            if self._masters:
                self._call("check")
        except LaunchError as error:
            raise pytest.fail.Exception(error.message, pytrace=False) from None

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """Disconnect now, because pytest-xdist kills a worker that is slow to exit."""
        if self._process.returncode is None:  # the cleanup calls this a second time
            self._channel.hang_up()
            self._channel.close()
            self._process.wait()

    @contextmanager
    def launch(self, file: Path, **options: Any) -> Iterator[Launched]:  # noqa: ANN401
        """Run the daemons of a file in the machine; see `lowsuper.launch`."""
        guard = self._log_in()
        names = self._config.getini("lowsuper_env")
        available = options.pop("_environ", os.environ)
        environ = {name: available[name] for name in names if name in available}
        attributes = self._call(
            "start", file=os.path.abspath(file), cwd=os.getcwd(), environ=environ, options=options
        )
        timeout = options.get("timeout", DEFAULT_TIMEOUT)
        overrides = Overrides(lambda x: self._call("write_overrides", text=x), timeout)
        is_shared = getattr(self._config, "workerinput", {}).get("workercount", 1) > 1
        master = None
        try:
            master = self._connect(RemoteRun(attributes, guard, self._call, overrides, is_shared))
            self._masters.append(master)
            with master:
                yield master
        finally:
            self._masters.clear()
            guard.pids.clear()  # a process on the host may get one of these numbers
            self._call("stop", keep=master is not None and master.keep_directory)

    def _connect(self, run: RemoteRun) -> RemoteClient:
        """Return a client, once a request has shown that the forwarding works."""
        try:
            # ssh accepts a connection even if sshd then refuses to forward it.
            with RemoteClient(run) as client:
                client.hello()
            return RemoteClient(run)
        except LaunchError:  # a kind of ClientError that has its own advice
            raise
        except ClientError as error:
            raise MachineError(
                f"cannot reach the master in machine {self._host}: {error}; "
                "sshd must have AllowTcpForwarding and AllowStreamLocalForwarding enabled"
            ) from None

    def _log_in(self) -> PidGuard:
        """Log in on the first call, and return the guard for the machine's PIDs."""
        if self._login_error:
            raise MachineError(self._login_error)  # do not wait for a timeout in every test
        if self._guard is None:
            config = self._config
            paths = [
                os.path.abspath(config.rootpath / name) for name in config.getini("lowsuper_copy")
            ]
            try:
                has_own_pids = self._call(
                    "log_in", config=self._ssh_config, host=self._host, paths=paths
                )
            except LaunchError as error:
                self._login_error = error.message
                raise
            self._guard = PidGuard()
            if has_own_pids:  # otherwise, os.kill reaches the right process
                sys.addaudithook(self._guard.audit)
        return self._guard
