"""`logs -f` prints what the daemon wrote, once and in order, or says how much it skipped.

The daemon writes numbered lines on request. The test reads the follower only now and then, so that
it falls behind rotations and rings. No check depends on how long anything takes.
"""

from __future__ import annotations

import json
import os
import random
import re
import select
import shutil
import subprocess
from contextlib import ExitStack, closing

from lowsuper.config import values
from lowsuper.config.daemon.keys import KEYS
from lowsuper.config.read.files import load_config
from lowsuper.core.base.errors import ConfigError
from tests.integration.comparisons.seeds import play_rounds
from tests.support.control import Client, socket_of, wait_listening
from tests.support.live.logs import HEAD, SMART, STAMP, daemon
from tests.support.masters import Master, Masters
from tests.support.polling import wait_until

PATIENCE = 120.0  # seconds; only a hang may exceed this
STEPS = 14
STAMP_BYTES = len("2026-01-31T23:59:59.123Z ")
LOG_KEYS = [key for key in KEYS if key.names[0].split("_")[0] == "log"]
CHOICES = {
    values.BOOLEAN: ["true", "false"],
    values.SIZE: ["4k", "4k", "20k", "1M"],
    values.TIME: ["50ms", "1h"],
    values.INTEGER: ["0", "1", "3", "200", "200"],
    "PATH": ["{T}/log{N}"] * 6,
    "ring[:SIZE]": ["ring:4k", "ring"],
    "syslog[:ADDRESS]": ["syslog:{T}/no-receiver"],
    # These cannot be followed, or belong to the host.
    **{name: [] for name in ("stdout", "stderr", "null", "journal")},
}
WRITER = """\
exec 3<> requests
echo >> runs
while read -r manner batch <&3; do
    if [ "$manner" = blocks ]; then
        cat "$batch"
    else
        while read -r line; do echo "$line"; done < "$batch"
    fi
    rm "$batch"
done
"""


def make_line(number):
    return f"{number} {'x' * (number * 7919 % 101)}$"


def strip_stamp(text):
    return re.sub(f"^{STAMP}", "", text)


def draw_keys(rng, serial):
    keys = {}
    for key in LOG_KEYS:
        kinds = [key.value_type] if key.value_type in CHOICES else key.value_type.split("|")
        choices = [each for kind in kinds for each in CHOICES[kind]]
        if rng.random() < (0.8 if key.field == "log" else 0.4):
            keys[key.field] = rng.choice(choices).replace("{N}", str(serial))
    return keys


class Follower:
    """A `logs -f` command, and how far its output has accounted for the daemon's lines."""

    def __init__(self, masters):
        self._process = subprocess.Popen(
            [*Master.program, "logs", "-f", "--json", "-n", "50", "web"],
            env={**os.environ, "LOWSUPER_SOCKET": socket_of(masters)},
            stdout=subprocess.PIPE,
        )
        self._has_attributes = supports_attributes(masters.directory)
        self._unparsed = b""
        self.beginnings = 0  # one for each log
        self.next = None  # the number of the next line, once the first is known
        self._fragment = ""  # the unfinished line at the end of the recent output
        self._may_lack_newline = False  # the last line of the recent output
        self._total_skipped = 0
        self._gap = None  # the bytes that were reported as skipped since the last line

    def close(self):
        self._process.kill()
        self._process.communicate()

    def read_until(self, is_done, timeout=PATIENCE):
        """Check the output until a condition holds; return False if it pauses for too long."""
        while not is_done():
            if not select.select([self._process.stdout], [], [], timeout)[0]:
                return False
            assert self._read(), "logs -f has ended"
        return True

    def read_to_end(self):
        while self._read():
            pass

    def _read(self):
        data = os.read(self._process.stdout.fileno(), 1 << 16)
        *lines, self._unparsed = (self._unparsed + data).split(b"\n")
        for response in map(json.loads, lines):
            if "ok" in response:
                self._begin(response["lines"])
            elif response.get("event") == "lost":
                self._gap = (self._gap or 0) + response["bytes"] - self._total_skipped
                self._total_skipped = response["bytes"]
            else:
                for text in response["lines"]:
                    self._check_line(text)
        return bool(data)

    def _begin(self, recent):
        self.beginnings += 1
        self._total_skipped = 0
        if self.beginnings > 1:
            return  # nothing was written to the new log yet, and old lines may be shown again
        fragment = recent.pop() if recent and not recent[-1].endswith("$") else ""
        for text in recent:
            self._check_line(text)
        self._fragment = fragment
        self._may_lack_newline = True

    def _check_line(self, text):
        if self._may_lack_newline and not (text or self._fragment):
            return
        if self._gap is None:
            text = self._fragment + text
            self._fragment = ""
        line = strip_stamp(text)
        match = re.match(r"\d+ ", line)
        is_whole = match is not None and line == make_line(int(match[0]))
        if self.next is None and not is_whole:
            return  # the follower began in the middle of a line
        assert is_whole, f"the daemon has not written {text!r}"
        number = int(match[0])
        if self.next is None:
            self._gap = None
            self._fragment = ""
        else:
            self.account_for(number)
        self.next = number + 1
        self._may_lack_newline = False

    def account_for(self, number):
        """Assert that each line before this one was printed, or is in the reported gap."""
        assert number >= self.next, f"line {number} follows line {self.next - 1}"
        missing = range(self.next, number)
        if self._gap is None:
            assert not missing, f"{missing} was skipped silently"
        elif self._gap or self._has_attributes:
            text_bytes = sum(len(make_line(each)) + 1 for each in missing)
            stamps, rest = divmod(self._gap + len(self._fragment) - text_bytes, STAMP_BYTES)
            is_exact = rest <= self._may_lack_newline and 0 <= stamps <= len(missing)
            assert is_exact or not self._has_attributes, f"{missing} is not {self._gap} bytes"
        self.next = number
        self._gap = None
        self._fragment = ""


def supports_attributes(directory):
    """Without extended attributes, the size of a deleted backup is unknown."""
    try:
        os.setxattr(directory, "user.test", b"")
    except OSError:
        return False
    return True


class Round:
    """One master with one daemon, and the steps that a seed selects."""

    def __init__(self, masters, rng):
        self._masters = masters
        self._directory = masters.directory
        self._rng = rng
        self._is_smart = rng.random() < 0.25
        self._options = rng.choice(["", "logto = {T}/master.log\n"])
        self._keys = {}
        self._serial = self._runs = self._written = 0
        self._follower = None
        (self._directory / "writer").write_text(WRITER)
        os.mkfifo(self._directory / "requests")
        self._requests = os.open(self._directory / "requests", os.O_RDWR)

    def close(self):
        os.close(self._requests)
        if self._follower is not None:
            self._follower.close()

    def play(self):
        path = self._configure(keeps_log=False)
        with (self._directory / "output").open("w") as output:
            self._masters.launch(str(path), wrap_output=False, stdout=output, stderr=output)
        self._wait_run()
        self._follow()
        steps = {
            self.write: 8,
            self.catch_up: 2,
            self.follow_during_burst: 2,
            self.restart: 1,
            self.apply_unchanged: 1,
            self.apply_keys: 2,
            self.reexec: 1,
        }
        history = []
        try:
            for step in (*self._rng.choices([*steps], [*steps.values()], k=STEPS), self.catch_up):
                history.append(f"{step.__name__} at line {self._written} with {self._keys}")
                step()
        except AssertionError as error:
            error.add_note("\n".join(history))
            raise

    def _configure(self, *, keeps_log):
        """Write a valid file with new log keys. Its `env` makes `apply` restart the daemon."""
        self._serial += 1
        while True:
            keys = draw_keys(self._rng, self._serial)
            if keeps_log:
                keys.pop("log", None)
                keys |= {key: each for key, each in self._keys.items() if key == "log"}
            lines = "".join(f"{key} = {value}\n" for key, value in keys.items())
            lines += f"env = SERIAL={self._serial}\nmin_uptime = 0\n{SMART * self._is_smart}"
            path = self._masters.write(HEAD + self._options + daemon("sh writer", lines))
            try:
                load_config([str(path)], {})
            except ConfigError:
                continue
            self._keys = keys
            return path

    def _ask(self, verb, *names, **fields):
        with Client(wait_listening(socket_of(self._masters))) as client:
            return client.done(verb, *names, **fields)

    def _wait_run(self):
        self._runs += 1
        runs = self._directory / "runs"
        wait_until(lambda: runs.exists() and runs.stat().st_size >= self._runs, "no run", PATIENCE)
        self._ask("wait", "web")

    def _follow(self):
        if self._follower is not None:
            self._follower.close()
        self._follower = follower = Follower(self._masters)
        assert follower.read_until(lambda: follower.beginnings)
        self.catch_up()  # which tells the follower's position

    def _send(self, count, manner="lines"):
        self._wait_written()
        numbers = range(self._written, self._written + count)
        (self._directory / "batch").write_text("".join(f"{make_line(n)}\n" for n in numbers))
        self._written += count
        os.write(self._requests, f"{manner} batch\n".encode())

    def _wait_written(self):
        wait_until(lambda: not (self._directory / "batch").exists(), "the daemon hangs", PATIENCE)

    def _may_lose_last_line(self):
        return "log_max_age" in self._keys or self._keys.get("log_backups") == "0"

    def _wait_stored(self):
        """Wait for the log itself. The master waits only briefly for the end of a run's output."""

        def is_stored():
            lines = self._ask("logs", name="web", lines=1)["lines"]
            return bool(lines) and strip_stamp(lines[-1]) == make_line(self._written - 1)

        if self._may_lose_last_line():
            self.catch_up()  # a rotation can delete the last line
        else:
            self._send(1)
            wait_until(is_stored, "the log lacks the last line", PATIENCE)
        self._wait_written()

    def write(self):
        manner = self._rng.choice(["blocks", "lines"])
        count = self._rng.choice([1, 30, 200, 1500, 6000])
        if self._is_smart and not self._keys.get("log", "").startswith(("{T}", "ring")):
            # The relay of a smart daemon gives up its copy if the logger falls far behind.
            self._send(min(count, 100), manner)
            self._wait_stored()
        else:
            self._send(count, manner)

    def catch_up(self):
        follower = self._follower
        self._send(1)
        # A gap is checked by the line that follows it, which a rotation may delete too.
        for pause in range(1, 16):
            goal = self._written
            if follower.read_until(lambda goal=goal: (follower.next or 0) >= goal, pause):
                break
            if self._may_lose_last_line():
                self._send(1)
        assert follower.next == self._written, "logs -f does not print the last lines"

    def follow_during_burst(self):
        self.write()
        self._follow()

    def restart(self):
        self._wait_stored()
        self._ask("restart", "web")
        self._wait_run()

    def apply_unchanged(self):
        self._ask("apply")

    def apply_keys(self):
        self._wait_stored()
        follower = self._follower
        beginnings = follower.beginnings
        before = self._keys.get("log")
        self._configure(keeps_log=self._rng.random() < 0.5)
        self._ask("apply")
        self._wait_run()
        if self._keys.get("log") != before:
            assert follower.read_until(lambda: follower.beginnings > beginnings), "no new log"
            follower.account_for(self._written)

    def reexec(self):
        self.write()
        self._ask("reexec")
        self._follower.read_to_end()
        self._follow()


def play(directory, seed):
    directory.mkdir()
    with ExitStack() as stack:
        masters = stack.enter_context(closing(Masters(directory)))
        masters.allow_survivors()
        stack.enter_context(closing(Round(masters, random.Random(seed)))).play()
    shutil.rmtree(directory, ignore_errors=True)  # the logger may still be rotating


def test_follower_prints_each_line_once_or_reports_the_gap(tmp_path):
    play_rounds(lambda seed: play(tmp_path / str(seed), seed), 12)


def test_follower_that_is_behind_when_the_daemon_gets_its_first_log(tmp_path):
    play(tmp_path / "round", 1339028960)
