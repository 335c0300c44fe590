"""Create a pseudoterminal for a daemon when the master's output is a terminal."""

from __future__ import annotations

import os
import termios


def open_terminal(model_fd: int, columns: int) -> tuple[int, int]:
    """Open a pseudoterminal like `model_fd` but `columns` narrower; return both ends.

    Output processing is disabled, because the destination terminal performs it.
    """
    read_fd, write_fd = os.openpty()
    os.set_blocking(read_fd, False)
    modes = termios.tcgetattr(model_fd)
    modes[1] &= ~termios.OPOST
    modes[3] &= ~termios.ECHO
    termios.tcsetattr(write_fd, termios.TCSANOW, modes)
    height, width = termios.tcgetwinsize(model_fd)
    termios.tcsetwinsize(write_fd, (height, width - columns if width > 2 * columns else width))
    return read_fd, write_fd
