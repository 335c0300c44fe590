"""A master in a sandbox, driven as a user would. TEST_COMPARED_PROGRAM selects another lowsuper."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from tests.integration.combinations.runner import PROGRAM
from tests.integration.combinations.testbed import Request
from tests.integration.comparisons.configurations import MASTER, Configuration, render
from tests.integration.comparisons.sandbox import HOME, call_in_sandbox
from tests.integration.comparisons.snapshot import (
    Snapshot,
    compare,
    is_idle,
    list_processes,
    take_snapshot,
)
from tests.support.polling import attempts

TIMEOUT = 120
"""The limit in seconds for anything that must happen. Only a violation reaches it."""
PATIENCE = 20
"""How long a difference must remain before it counts."""

_PROGRAM = os.environ.get("TEST_COMPARED_PROGRAM") or str(PROGRAM)
_ENVIRONMENT = {"PATH": "/usr/bin:/bin", "INHERITED": "1"}
_FILE = HOME / "app.ini"
_OUTPUT = Path("/run/output")
_CHANGING_STATES = ("starting", "stopping")
_FAILED_STATES = ("failed", "backoff")


class Site:
    """The one master of a sandbox."""

    def __init__(self, config: Configuration) -> None:
        self.write(config)
        lines = render({MASTER: config[MASTER]}).splitlines()[1:]
        options = dict(line.split(" = ", 1) for line in lines)
        directory = options.get("runtime-dir", "/run/lowsuper")
        self._socket = Path(options.get("control-socket", f"{directory}/app.sock"))

    def write(self, config: Configuration) -> None:
        _FILE.write_text(render(config))

    def start(self) -> bool:
        """Start the master, and return whether it and all its daemons have come up."""
        with _OUTPUT.open("a") as output:
            self._process = subprocess.Popen(
                [_PROGRAM, _FILE],
                env=_ENVIRONMENT,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        return not self.has_failures()

    def _has_exited(self) -> bool:
        with suppress(OSError):  # a process is exiting
            code = self._process.poll()
            return code is not None and (code != 0 or not list_processes())
        return False

    @property
    def log(self) -> str:
        """The output of the master, wherever it has been sent."""
        logs = (x for x in HOME.rglob("master_*") if x.is_file() and "pidfile" not in x.name)
        return "".join(path.read_text(errors="replace") for path in (_OUTPUT, *logs))

    def status(self) -> dict | None:
        """Return what `status --json` prints, without the cost of a client."""
        response = Request(self._socket, {"do": "status"}).poll(TIMEOUT)
        assert response is not None, "the master does not answer"
        return response if response["ok"] else None

    def has_failures(self) -> bool:
        """Wait until the daemons are up; return True instead if one of them or the master fails."""
        for _ in attempts(lambda: f"no rest: {self.status()}\n{self.log}", TIMEOUT, 0.05):
            status = self.status()
            if status is None:
                if self._has_exited():
                    return True
            elif any(_has_failed(each) for each in status["daemons"]):
                return True
            elif _is_settled(status):
                break
        return False

    def begin(self, command: str, *arguments: str) -> subprocess.Popen:
        target = [_FILE] if command == "check" else ["-n", self._socket]
        return subprocess.Popen(
            [_PROGRAM, command, "--json", *target, *arguments],
            env=_ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )

    def finish(self, client: subprocess.Popen) -> dict:
        """Return the response of a command, with its exit status under "exit"."""
        output, errors = client.communicate(timeout=TIMEOUT)
        return json.loads(output.splitlines()[-1] if output else "{}") | {
            "exit": client.returncode,
            "stderr": errors,
        }

    def run(self, command: str, *arguments: str) -> dict:
        return self.finish(self.begin(command, *arguments))

    def _look(self) -> Snapshot | None:
        """Return a snapshot, or None if something is in motion."""
        status = self.status()
        if status is None or not _is_settled(status):
            return None
        time.sleep(0.02)  # the master is still working just after it has responded
        with suppress(OSError):  # a process has exited
            return take_snapshot(status) if is_idle() else None
        return None

    def observe(self, pause: float = 0.1) -> Snapshot:
        """Return a snapshot that has remained the same for some seconds."""
        previous = None
        for _ in attempts(lambda: f"no rest: {self.status()}\n{self.log}", TIMEOUT, pause):
            current = self._look()
            if current is not None and current == previous:
                break
            previous = current or previous
        return current

    def await_snapshot(self, expected: Snapshot, is_exempt: Callable[[str], object]) -> Snapshot:
        """Return the expected snapshot when it appears, or else the one that remains."""
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            found = self.observe()
            if not compare(expected, found, is_exempt):
                return found
            time.sleep(0.5)
        return self.observe(pause=1)


def _has_failed(report: dict) -> bool:
    return report["state"] in _FAILED_STATES or report["short_runs"] > 0


def _is_settled(status: dict) -> bool:
    stopped = {each["name"] for each in status["daemons"] if each.get("operator_stop")}
    for report in status["daemons"]:
        if stopped.intersection(report["blocked_by"]):
            continue  # until the operator starts that one
        is_unready = report["state"] == "running" and not report["ready"]
        is_on_trial = report["rollout"] or report["min_uptime_until"]
        if is_unready or is_on_trial or report["state"] in _CHANGING_STATES:
            return False
    return status["instance"]["phase"] == "running"


def is_refused(response: dict) -> bool:
    """Return whether `apply` has refused a change, as opposed to deploying it or failing to."""
    return response["exit"] != 0 and "result" not in response


def observe_fresh(config: Configuration, pause: float = 0.1) -> Snapshot | None:
    """Return a snapshot of a new master in a new sandbox, or None if something fails to start."""

    def observe() -> Snapshot | None:
        site = Site(config)
        if not site.start():
            return None
        snapshot = site.observe(pause)
        # The first run of a job begins only after the start.
        return None if site.has_failures() else snapshot

    return call_in_sandbox(observe)


def describe_round(*configs: Configuration, details: object = "") -> str:
    return "\n".join([*map(render, configs), str(details)])
