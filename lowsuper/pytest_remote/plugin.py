"""The pytest hooks behind --lowsuper-vagrant and --lowsuper-ssh-config."""

from __future__ import annotations

import os
import re
import subprocess
import tempfile
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from lowsuper.client.launch import LaunchError, list_launched
from lowsuper.pytest_remote.machine import Machine
from lowsuper.pytest_remote.ssh import Connection, MachineError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from lowsuper.client.launch import Launched

WORKER_KEY = "lowsuper_machine"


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
    """Return the named machine, or else the only host of an ssh configuration."""
    try:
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
        self._config, self._masters = config, masters
        self._ssh_config = self._host = self._login_error = ""
        self._machine: Machine | None = None
        self._cleanup = ExitStack()
        config.add_cleanup(self._cleanup.close)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionstart(self) -> None:
        """Find the machine. Workers reuse the result, since Vagrant rejects concurrent commands."""
        config = self._config
        if hasattr(config, "workerinput"):
            self._ssh_config, self._host = config.workerinput[WORKER_KEY]
            return
        machine, file = config.option.lowsuper_vagrant, config.option.lowsuper_ssh_config
        if file is None:
            path = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory()), "ssh-config")
            path.write_bytes(query_vagrant(machine, config.rootpath))
        else:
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
        if uses_services and list_launched() and not self._masters:
            text = (
                f"the project's own services fixture ran its daemons locally, not in {self._host}; "
                "remove that fixture, or let it request the plugin's services fixture"
            )
            pytest.fail(text, pytrace=False)
        try:
            if self._machine is not None:
                self._machine.check()
        except LaunchError as error:
            raise pytest.fail.Exception(error.message, pytrace=False) from None

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self) -> None:
        """Disconnect now, because pytest-xdist kills a worker that is slow to exit."""
        self._cleanup.close()

    @contextmanager
    def launch(self, file: Path, *, timeout: float) -> Iterator[Launched]:
        """Run the daemons of a file in the machine; see `lowsuper.launch`."""
        with self._log_in().launch(Path(os.path.abspath(file)), timeout=timeout) as master:
            self._masters.append(master)
            try:
                yield master
            finally:
                self._masters.remove(master)

    def _log_in(self) -> Machine:
        if self._login_error:
            raise MachineError(self._login_error)  # do not wait for a timeout in every test
        if self._machine is None:
            config = self._config
            names = config.getini("lowsuper_copy")
            paths = [Path(os.path.abspath(config.rootpath / name)) for name in names]
            for path in paths:
                if not path.exists():
                    raise MachineError(f"lowsuper_copy: {path} does not exist")
            connection = Connection(self._ssh_config, self._host)
            self._cleanup.enter_context(closing(connection))
            try:
                self._machine = Machine(connection, paths, config.getini("lowsuper_env"))
            except MachineError as error:
                self._login_error = error.message
                raise
        return self._machine
