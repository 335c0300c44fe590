"""Extract the script that an interpreter runs from its command line.

The configured command and the process in a pidfile are parsed alike, so consistency matters more
than accuracy. A command line that cannot be parsed yields "", which never matches.
"""

from __future__ import annotations

from lowsuper.core.base.record import Record


class _OptionSyntax(Record):
    """The option syntax of an interpreter, as far as needed to find the script argument."""

    values: str = ""  # letters that take a value, in the same word or the next
    scripts: str = ""  # letters whose value is the script: code, a module or a file
    attached: str = ""  # letters that take the rest of their word
    long_values: tuple[str, ...] = ()  # options whose value is the next word
    long_scripts: tuple[str, ...] = ()  # options that are followed by the script
    clusters: bool = True  # short options can be combined, as in -abc


_PYTHON = _OptionSyntax("WXQ", "cm", long_values=("--check-hash-based-pycs",))
_PERL = _OptionSyntax("I", "eE", "0CDFMTVilmx")
_RUBY = _OptionSyntax("CEIr", "e", "0FKTWilx", ("--encoding", "--disable", "--enable"))
_PHP = _OptionSyntax("cdtz", "frS")
# A shell's -c takes no value: the command string is the first operand.
_SHELL = _OptionSyntax("oO", long_values=("--rcfile", "--init-file"))
_LUA = _OptionSyntax("el")
_AWK = _OptionSyntax("Fv", "fE")
_EXPECT = _OptionSyntax("c", "f")
_NODE = _OptionSyntax(
    long_values=("-r", "--require", "--import", "--loader", "-C", "--conditions", "--title"),
    long_scripts=("-e", "--eval", "-p", "--print", "-pe"),
    clusters=False,
)
_JAVA_VALUES = (
    "-cp -classpath --class-path -p --module-path --upgrade-module-path --add-modules --add-opens"
    " --add-exports --add-reads --limit-modules --patch-module --enable-native-access --source"
)
_JAVA = _OptionSyntax(
    long_values=tuple(_JAVA_VALUES.split()),
    long_scripts=("-jar", "-m", "--module"),
    clusters=False,
)
_PLAIN = _OptionSyntax(clusters=False)

_SYNTAX = {
    "python": _PYTHON,
    "pypy": _PYTHON,
    "perl": _PERL,
    "ruby": _RUBY,
    "php": _PHP,
    "lua": _LUA,
    "luajit": _LUA,
    "node": _NODE,
    "nodejs": _NODE,
    "java": _JAVA,
    "expect": _EXPECT,
}
_SHELLS = "sh ash bash dash hush ksh mksh pdksh yash zsh"
_AWKS = "awk gawk mawk nawk original-awk"
_OTHERS = "beam.smp bun csh deno dotnet erl fish guile jruby julia mono R tclsh tcsh wish"
_SYNTAX |= dict.fromkeys(_SHELLS.split(), _SHELL)
_SYNTAX |= dict.fromkeys(_AWKS.split(), _AWK)
_SYNTAX |= dict.fromkeys(_OTHERS.split(), _PLAIN)
_VERSION = "0123456789.-_"
_BUILDS = frozenset(("cgi", "d", "dbg", "dm", "m", "mu", "t", "td", "u"))
_MULTI_CALL = ("busybox", "coreutils", "toybox")
# These programs run an arbitrary command, so their executable does not identify a daemon.
_WRAPPER_NAMES = (
    "bwrap chroot doas env firejail flock gdb ltrace nsenter runuser script setarch strace su sudo"
    " timeout unshare valgrind"
)
_WRAPPERS = frozenset(_WRAPPER_NAMES.split())
_LOADERS = ("ld-linux", "ld-musl", "ld.so", "ld64.so", "qemu-")


def base_name(path: str) -> str:
    """Return the last component of a path."""
    return path.rpartition("/")[2]


def _find_syntax(program: str) -> _OptionSyntax | None:
    """Return an interpreter's syntax, ignoring version suffixes as in python3.11-dbg."""
    bare = program.rstrip(_VERSION)
    syntax = _SYNTAX.get(program) or _SYNTAX.get(bare)
    if syntax is None:
        stem, dash, build = bare.rpartition("-")
        if not dash:
            stem, build = _split_build_suffix(program)
        syntax = _SYNTAX.get(stem.rstrip(_VERSION)) if build in _BUILDS else None
    return syntax


def _split_build_suffix(program: str) -> tuple[str, str]:
    """Split a name after its last digit: "python3.13t" becomes ("python3.13", "t")."""
    build = program
    for digit in "0123456789":
        build = build.rpartition(digit)[2]
    return program[: len(program) - len(build)], build


def needs_script(program: str) -> bool:
    """Return whether an executable is an interpreter, wrapper, loader or multi-call binary.

    Such a process can only be identified by its command line. Resolve symbolic links in `program`
    first, because /bin/httpd may be busybox.
    """
    name = base_name(program)
    is_generic = name in _WRAPPERS or name.startswith((*_MULTI_CALL, *_LOADERS))
    return is_generic or _find_syntax(name) is not None


def find_script(argv: tuple[str, ...], program: str) -> str:
    """Return the file, module, code or applet that an interpreter runs, or "" if unknown.

    `argv` includes argv[0]. `program` is the executable's path or name and selects the option
    syntax.
    """
    name = base_name(program)
    if name in _WRAPPERS or not argv:
        return ""
    if name.startswith(_MULTI_CALL):
        return _find_applet(argv)
    return _find_operand(argv[1:], _find_syntax(name) or _PLAIN)


def split_shell(argv: tuple[str, ...]) -> tuple[str, str]:
    """Return the script file and the -c command of a shell's command line, or "" for each."""
    if argv and base_name(argv[0]).startswith(_MULTI_CALL):
        argv = argv[1:]
    if not argv or _find_syntax(base_name(argv[0])) is not _SHELL:
        return "", ""
    script = _find_operand(argv[1:], _SHELL)
    options = argv[1 : argv.index(script, 1)] if script else ()
    is_inline = any(word[0] == "-" and word[1:2] != "-" and "c" in word for word in options if word)
    return ("", script) if is_inline else (script, "")


def _find_applet(argv: tuple[str, ...]) -> str:
    """Return the applet of a multi-call program, or the script of an applet that is a shell."""
    applet = base_name(argv[0].removeprefix("-"))
    if applet.startswith(_MULTI_CALL):
        argv = argv[1:]
        if not argv or argv[0].startswith("-"):
            return ""
        applet = argv[0]
    return find_script(argv, applet) if needs_script(applet) else applet


def _find_operand(words: tuple[str, ...], syntax: _OptionSyntax) -> str:
    """Return the first word that is neither an option nor an option's value, or ""."""
    index = 0
    while index < len(words):
        word = words[index]
        if word == "--" or (word == "-" and syntax is _SHELL):  # as in `#!/bin/sh -`
            return _word_at(words, index + 1)
        if word[:1] not in ("-", "+") or (word[0] == "+" and syntax is not _SHELL):
            return word
        if word == "-":
            return ""  # it reads its script from standard input
        kind, rest = _read_option(word, syntax)
        if kind == "script":
            return rest or _word_at(words, index + 1)
        index += 2 if kind == "value" and not rest else 1
    return ""


def _read_option(word: str, syntax: _OptionSyntax) -> tuple[str, str]:
    """Return an option's kind ("script", "value" or "") and its attached value, if any."""
    if word in syntax.long_scripts:
        return "script", ""
    if word in syntax.long_values:
        return "value", ""
    if not syntax.clusters or word.startswith("--"):
        return "", ""
    for index, letter in enumerate(word[1:], 2):
        if letter in syntax.scripts:
            return "script", word[index:]
        if letter in syntax.values:
            return "value", word[index:]
        if letter in syntax.attached:
            break
    return "", ""


def _word_at(words: tuple[str, ...], index: int) -> str:
    return words[index] if index < len(words) else ""
