"""The `attach` subcommand: send standard input to a daemon and show its output."""

from __future__ import annotations

import os
from codecs import utf_8_decode
from contextlib import ExitStack, suppress
from errno import EBADF
from select import POLLIN, poll
from stat import S_ISFIFO
from time import monotonic, sleep

from lowsuper.client import ClientError, WaitTimeoutError
from lowsuper.client.connection import milliseconds_until
from lowsuper.client.master import INPUT_RETRY_DELAY
from lowsuper.commands import screen
from lowsuper.commands.act import request_on_running
from lowsuper.commands.subcommands import print_error
from lowsuper.core.base.errors import KernelError
lazy from lowsuper.client import Client
lazy from lowsuper.commands.subcommands import Invocation

STDIN = 0
READ_BYTES = 64 * 1024
RECENT_LINES = 10
REPLY_TIME = 1.0  # seconds for the reply to input that is not from a terminal
LAST_OUTPUT_TIME = 0.2  # seconds for the output of a daemon that has exited


def attach(call: Invocation) -> int:
    """Relay input and output until the input ends, Ctrl-C is pressed or the daemon exits."""
    with call.connect() as master, ExitStack() as stack:
        session = AttachedSession(call, master, stack)
        request_on_running(master, list(call.names), session.open)
        with suppress(KeyboardInterrupt):
            session.run()
        session.finish_line()
    return 0


class AttachedSession:
    """Relays between this process and one run of a daemon."""

    _exit: Client  # becomes readable when the run or the master has exited

    def __init__(self, call: Invocation, master: Client, stack: ExitStack) -> None:
        self._master = master
        self._stack = stack
        self._name = call.names[0]
        self._deadline = call.deadline
        self._is_quiet = call.has("quiet")
        self._is_terminal = screen.is_terminal()
        self._is_colored = screen.wants_color(call.options.get("color", "auto"))
        self._outputs: dict[Client, bool] = {}  # whether each stream is standard error
        self._held: dict[Client, str] = {}  # output that the next write may complete
        self._unsent = b""
        self._has_input = False
        self._detach_at: float | None = None
        self._is_mid_line = False

    def open(self) -> None:
        """Check that the daemon accepts input, and subscribe to its output and its exit."""
        response = self._master.request("attach", name=self._name)
        self._name = name = response["name"]
        self._exit = self._stack.enter_context(self._master.open_another())
        fields = {"names": [name], "for": "exited", "past": {name: response["run"] - 1}}
        self._exit.stream_lines("wait", end=None, **fields)
        if screen.is_terminal(STDIN):
            self._notify("attached; press Ctrl-D or Ctrl-C to detach")
        if _writes_to_log_of(self._master.status(name)[name].pid):
            return  # the output would come back to us, again and again
        for is_stderr in (True, False) if response["stderr"] else (False,):
            try:
                self._follow(is_stderr, RECENT_LINES)
            except ClientError as error:
                print_error(str(error))  # the input still works

    def _follow(self, is_stderr: bool, lines: int) -> None:
        stream = self._stack.enter_context(self._master.open_another())
        fields = {"name": self._name, "lines": lines, "stderr": is_stderr}
        # Wait for the first response, or the reply to the first input could be missed.
        responses = stream.stream_lines("logs", end=self._deadline, follow=True, raw=True, **fields)
        self._show(stream, [next(responses, "{}"), *(stream.take_lines() or ())])
        self._outputs[stream] = is_stderr

    def run(self) -> None:
        """Relay until it is time to detach."""
        while self._detach_at is None or monotonic() < self._detach_at:
            if self._deadline is not None and monotonic() >= self._deadline:
                raise WaitTimeoutError("timeout", "timed out")
            ready = self._wait()
            for stream in [each for each in self._outputs if each.fileno() in ready]:
                self._receive(stream)
            if self._exit.fileno() in ready:
                self._on_exit()
                return
            if STDIN in ready:
                self._unsent = _read_input(READ_BYTES)
                self._has_input |= bool(self._unsent)
                if not self._unsent:
                    self._detach_at = monotonic() + (0 if screen.is_terminal(STDIN) else REPLY_TIME)
            self._send()

    def _send(self) -> None:
        """Send as much input as the daemon accepts, unless its run is over."""
        try:
            while self._unsent and not self._has_exited(0):
                if not (count := self._master.write_input(self._name, self._unsent)):
                    return
                self._unsent = self._unsent[count:]
        except ClientError:
            if not self._has_exited(REPLY_TIME):  # the pipe closes before the exit is reported
                raise

    def _has_exited(self, timeout: float) -> bool:
        poller = poll()
        poller.register(self._exit, POLLIN)
        return bool(poller.poll(timeout * 1000))

    def _wait(self) -> set[int]:
        """Wait for the next event or deadline, and return the readable descriptors."""
        poller = poll()
        for stream in (self._exit, *self._outputs):
            poller.register(stream, POLLIN)
        if not self._unsent and self._detach_at is None:
            poller.register(STDIN, POLLIN)
        retry_at = monotonic() + INPUT_RETRY_DELAY if self._unsent else None
        timeout = milliseconds_until(self._deadline, self._detach_at, retry_at)
        return {fd for fd, _ in poller.poll(timeout)}

    def _receive(self, stream: Client) -> None:
        lines = stream.take_lines()
        if lines is not None:
            self._show(stream, lines)
            return
        is_stderr = self._outputs.pop(stream)
        with suppress(ClientError):  # the master has exited, which `_exit` reports
            self._master.hello()
            self._follow(is_stderr, 0)  # a re-exec closes the stream

    def _on_exit(self) -> None:
        """Show the last output of a daemon that has exited."""
        sleep(LAST_OUTPUT_TIME)
        end = monotonic() + REPLY_TIME  # the next run may never stop writing
        for stream in self._outputs:
            while monotonic() < end and (lines := stream.take_lines()):
                self._show(stream, lines)
        self.finish_line()
        if self._has_lost_input():
            raise ClientError("failed", f"{self._name} has exited, and may not have read all input")
        self._notify("exited; detaching")

    def _has_lost_input(self) -> bool:
        """Return whether an exit has cut off input that does not come from a terminal."""
        if screen.is_terminal(STDIN):
            return False
        poller = poll()
        poller.register(STDIN, POLLIN)
        if self._unsent or (poller.poll(0) and _read_input(1)):
            return True
        if not self._has_input:
            return False
        # What a daemon has left in its pipe is lost too, but a clean exit is what `quit` asks for.
        reasons = None
        with suppress(ClientError):  # the master may have exited
            reasons = self._master.why(self._name)
        has_ended_itself = reasons and reasons.exit and reasons.exit.after is not None
        return bool(reasons and has_ended_itself and not reasons.clean_exit)

    def _show(self, stream: Client, responses: list[str]) -> None:
        for response in map(stream.parse, responses):
            if text := response.get("output", ""):
                self._is_mid_line = not text.endswith("\n")
                if self._is_terminal:
                    text, self._held[stream] = _split_incomplete(self._held.get(stream, "") + text)
                    lines = text.replace("\r\n", "\n").split("\n")
                    text = "\n".join(screen.escape_line(x, color=self._is_colored) for x in lines)
                screen.write(text)

    def finish_line(self) -> None:
        """On a terminal, move to a new line if the output ends with a prompt."""
        if self._is_terminal and self._is_mid_line:
            self._is_mid_line = False
            screen.write("\n")

    def _notify(self, text: str) -> None:
        if not self._is_quiet:
            print_error(f"{self._name}: {text}")


def _read_input(size: int) -> bytes:
    """Read standard input. One that is open only for writing, as under nohup(1), is empty."""
    try:
        return os.read(STDIN, size)
    except OSError as error:
        if error.errno == EBADF:
            return b""
        raise KernelError("read", error.errno or 0, "standard input") from None


def _writes_to_log_of(pid: int | None) -> bool:
    """Return whether our standard output leads to the log of the daemon with this main process."""
    own = os.fstat(1)
    paths = [f"/proc/{pid}/fd/1", f"/proc/{pid}/fd/2"]
    if os.environ.get("MAINPID") == str(pid) and S_ISFIFO(own.st_mode):
        paths.append(f"/proc/{os.getsid(0)}/fd/1")  # a lifecycle command may have its own relay
    for path in paths:
        with suppress(OSError):
            if os.path.samestat(own, os.stat(path)):
                return True
    return False


def _split_incomplete(text: str) -> tuple[str, str]:
    """Split off an ending that may begin a character, a color sequence or CRLF.

    Undecodable bytes are surrogates. Those that form a character together are decoded.
    """
    data = text.encode("utf-8", "surrogateescape")
    text, size = utf_8_decode(data, "surrogateescape", False)
    if size < len(data):
        return text, data[size:].decode("utf-8", "surrogateescape")
    before, escape, rest = text.rpartition("\x1b")
    if escape and rest.rstrip("0123456789;:") in ("", "["):
        return before, escape + rest
    return (text[:-1], "\r") if text.endswith("\r") else (text, "")
