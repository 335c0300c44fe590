"""An in-memory environment that serves the configuration reader's I/O requests."""

from __future__ import annotations

import fnmatch
import os
import posixpath

from lowsuper.config.load import load
from lowsuper.config.read.arguments import parse_arguments, parse_environment
from lowsuper.config.read.reader import ConfigReader
from lowsuper.config.read.requests import (
    UNKNOWN,
    CheckPath,
    FileContents,
    FindPort,
    GetHostInfo,
    ListGlob,
    ReadDaemonVariables,
    ReadDirectory,
    ReadFile,
    RequestFailure,
    ResolvePath,
    RunCommand,
)
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.text import decode_file
from lowsuper.core.spec.dotenv import parse_dotenv

CWD = "/srv/app/conf"
MAIN = f"{CWD}/main.ini"
FACTS = {"cwd": CWD, "hostname": "box", "cpus": "2", "uid": "0", "user": "root", "reload": "0"}
FACTS["quiet"] = FACTS["machine"] = "0"
FACTS["directory"] = CWD


class FakeEnvironment:
    """Fake files, commands and host facts. A dict in `files` represents an envdir."""

    def __init__(self, files, environ=None, commands=None, facts=None):
        self.files = files
        self.environ = environ or {}
        self.commands = commands or {}
        self.facts = FACTS | (facts or {})
        self.ports = {}
        self.requests = []

    def answer(self, request):  # noqa: C901  # flat dispatch
        self.requests.append(request)
        match request:
            case ReadFile(path):
                full = posixpath.join(CWD, path)
                found = self.files.get(full)
                if isinstance(found, str):
                    return FileContents(decode_file(os.fsencode(found)), full, 7)
                return RequestFailure("No such file or directory", is_missing=True)
            case RunCommand(text):
                return FileContents(self.commands.get(text, UNKNOWN))
            case ListGlob(pattern, _, may_be_empty):
                full = posixpath.join(CWD, pattern)
                names = sorted(name for name in self.files if fnmatch.fnmatch(name, full))
                found = tuple(name.removeprefix(CWD + "/") for name in names)
                return found if found or may_be_empty else (pattern,)
            case CheckPath(path, kind):
                full = posixpath.join(CWD, path)
                is_dir = any(name.startswith(full + "/") for name in self.files)
                is_file = full in self.files
                return {"file": is_file, "dir": is_dir, "exists": is_file or is_dir}[kind]
            case ResolvePath(path):
                return posixpath.normpath(posixpath.join(CWD, path))
            case ReadDirectory(path):
                found = self.files.get(posixpath.join(CWD, path))
                if isinstance(found, dict):
                    return tuple(found.items())
                return RequestFailure("No such file or directory")
            case ReadDaemonVariables(_, daemon):
                paths = (posixpath.join(CWD, each.removeprefix("-")) for each in daemon.envfile)
                text = "\n".join(self.files.get(each, "") for each in paths)
                return tuple(parse_dotenv(text, "", self.environ).items())
            case GetHostInfo(name):
                return self.facts[name]
            case FindPort(key, host):
                if host == "192.0.2.1":
                    return RequestFailure("Cannot assign requested address")
                return str(40000 + self.ports.setdefault((key, host), len(self.ports)))

    def drive(self, generator):
        try:
            request = next(generator)
            while True:
                request = generator.send(self.answer(request))
        except StopIteration as stop:
            return stop.value

    def read(self, *arguments):
        """Return the reader's result for a command line."""
        given = (*parse_environment(self.environ), *parse_arguments(arguments))
        return self.drive(ConfigReader(self.environ).read(given))

    def load(self, *arguments, is_check=False):
        """Return the MasterSpec of a command line; raises ConfigError."""
        return self.drive(load(arguments, self.environ, is_check=is_check))


def read(text, files=None, **world):
    """Return the reader's result for one [uwsgi] section."""
    return FakeEnvironment({MAIN: "[uwsgi]\n" + text} | (files or {}), **world).read(
        "--ini", "main.ini"
    )


def load_text(text, files=None, **world):
    """Return the MasterSpec of a file; raises ConfigError."""
    return FakeEnvironment({MAIN: text} | (files or {}), **world).load("main.ini")


def load_lines(*lines, **world):
    """Return the MasterSpec of the lines of one [uwsgi] section; raises ConfigError."""
    return load_text("[uwsgi]\n" + "\n".join(lines), **world)


def problems_of(text, files=None, **world):
    """Return all errors and warnings for a file, whether or not it loads."""
    try:
        return load_text(text, files, **world).notices
    except ConfigError as error:
        return error.problems


def errors_of(*lines, **world):
    """Return the error messages, with advice, for the lines of a [uwsgi] section."""
    found = problems_of("[uwsgi]\n" + "\n".join(lines), **world)
    return [f"{each.reason}; {each.advice}" for each in found if each.is_error]


def warnings_of(*lines, **world):
    """Return the warning messages, with advice, for the lines of a [uwsgi] section."""
    found = problems_of("[uwsgi]\n" + "\n".join(lines), **world)
    return [f"{each.reason}; {each.advice}" for each in found if not each.is_error]


def answer(request, text, name):
    match request:
        case ReadFile(path) if path == name:
            return FileContents(text, f"/{name}", 1)
        case ReadFile() | RunCommand():
            return FileContents("", "/other", 1)
        case GetHostInfo():
            return "fact"
        case CheckPath():
            return False
        case _:
            return ()


def read_all(text, name="m.ini"):
    generator = load([name], {"A": "1"})
    try:
        request = next(generator)
        while True:
            request = generator.send(answer(request, text, name))
    except StopIteration as stop:
        return stop.value
