#!/usr/bin/env python3
"""Test daemon that runs and acknowledges commands from a FIFO: puppet.py FIFO [NAME].

Commands:
    listen PORT: Listen on 127.0.0.1.
    share PORT: Listen with SO_REUSEPORT.
    take PATH: Receive a descriptor from a Unix socket and keep it open.
    unix PATH: Bind a Unix socket; `hear` then listens on it.
    touch PATH: Create a file.
    line FD: Write a newline.
    close FD: Close a descriptor.
    notify TEXT: Send an sd_notify message; backslash-n stands for a newline.
    barrier TEXT: Notify with a descriptor and wait until the receiver closes it.
    child TEXT: Run `barrier` in a child.
    hasty TEXT: Notify from a child that exits immediately.
    flood COUNT: Send meaningless notifications.
    variable NAME: Print an environment variable.
    main TEXT: Declare a child as MAINPID, then notify from that child.
    exit CODE: Exit.
"""

import os
import select
import socket
import sys

kept = []


def notify(text, fds=()):
    address = os.environ["NOTIFY_SOCKET"]
    if address.startswith("@"):
        address = "\0" + address[1:]
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.connect(address)
        socket.send_fds(sock, [text.replace("\\n", "\n").encode()], list(fds))


def notify_and_wait(text):
    read_fd, write_fd = os.pipe()
    notify(text, [write_fd])
    os.close(write_fd)
    assert os.read(read_fd, 1) == b""
    os.close(read_fd)


def in_child(act):
    pid = os.fork()
    if pid == 0:
        try:
            act()
        finally:
            os._exit(0)
    return pid


def do(word, rest):  # noqa: C901  # flat dispatch
    match word:
        case "listen":
            kept.append(socket.create_server(("127.0.0.1", int(rest))))
        case "share":
            kept.append(socket.create_server(("127.0.0.1", int(rest)), reuse_port=True))
        case "take":
            with socket.socket(socket.AF_UNIX) as sock:
                sock.connect(rest)
                kept.extend(socket.recv_fds(sock, 1, 1)[1])
        case "unix":
            kept.append(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
            kept[-1].bind(rest)
        case "hear":
            kept[-1].listen()
        case "touch":
            open(rest, "w").close()
        case "line":
            os.write(int(rest), b"\n")
        case "close":
            os.close(int(rest))
        case "notify":
            notify(rest)
        case "barrier":
            notify_and_wait(rest)
        case "child":
            os.waitpid(in_child(lambda: notify_and_wait(rest)), 0)
        case "hasty":
            os.waitpid(in_child(lambda: notify(rest)), 0)
        case "flood":
            for _ in range(int(rest)):
                notify("X_NOTHING=1")
        case "variable":
            return os.environ.get(rest, "-")
        case "main":
            go_read, go_write = os.pipe()
            pid = in_child(lambda: (os.read(go_read, 1), notify_and_wait(rest)))
            notify_and_wait(f"MAINPID={pid}")
            os.write(go_write, b"x")
            os.waitpid(pid, 0)
        case "exit":
            os._exit(int(rest))
        case _:
            raise AssertionError(word)
    return ""


def say(text):
    os.write(1, f"{text}\n".encode())


def main():
    # O_RDWR prevents EOF when a writer closes the FIFO.
    fd = os.open(sys.argv[1], os.O_RDWR)
    say(f"{' '.join(sys.argv[2:])} at work")
    text = b""
    while True:
        while b"\n" not in text:
            select.select([fd], [], [])
            text += os.read(fd, 4096)
        line, _, text = text.partition(b"\n")
        word, _, rest = line.decode().partition(" ")
        result = do(word, rest)
        say(f"done {word} {result}")


main()
