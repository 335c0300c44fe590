"""Seeded generators of supervisord programs and systemd services for differential tests."""

from __future__ import annotations

import base64
import re

# Appends one record per run to the file $1, without the cost of an interpreter.
RECORDER = r"""#!/bin/sh
{ cat /proc/$$/cmdline; echo @@@; cat /proc/$$/environ; echo @@@
  grep -E '^(Uid|Gid|Umask|NoNewPrivs)' /proc/$$/status; pwd -P; } | base64 -w0 >"$1.part"
echo >>"$1.part"; cat "$1.part" >>"$1"
exit "$2"
"""
ENVIRONMENT = {"V_PLAIN": "a b", "V_QUOTED": "x 'y z' * $HOME", "V_EMPTY": "", "V_AT": "@(/none)"}
_COMMON = ("a", "é", "*", "~", "`id`", "$(id)", "%%(x)s", "@(y)", "|", "=", "{", "}", "%%", ">")


def parse_records(text):
    """Return the arguments, test variables and attributes of each recorded run."""
    runs = []
    for line in text.split():
        argv, environ, attributes = base64.b64decode(line).split(b"@@@\n")
        variables = sorted(each for each in environ.split(b"\0") if each.startswith(b"V_"))
        runs.append((argv.split(b"\0"), variables, attributes))
    return runs


def count_finished(status):
    """Return how many daemons in the output of `status --json` will not run again."""
    return len(re.findall(r'"state": *"(?:stopped|exited|done|failed)"', status))


def _text(rng, pieces):
    return "".join(rng.choices(pieces, k=rng.randint(1, 3)))


def _words(rng, pieces):
    quotes = rng.choices(("", '"', "'"), k=rng.randint(2, 6))
    return " ".join(quote + _text(rng, (*pieces, " ")) + quote for quote in quotes)


def _some(rng, *groups):
    return "".join(f"{line}\n" for group in groups if (line := rng.choice(("", *group))))


def supervisord_program(rng, name, directory, user):
    """Return a program section and the number of times that supervisord runs it."""
    pieces = (*_COMMON, "$X", "${X", "\\\\", "%(program_name)s", "%(here)s", "\t")
    if rng.random() < 0.7:
        pieces += tuple(f"%(ENV_{each})s" for each in ENVIRONMENT) * 2
    runs, code, policy = rng.choice(
        (
            (1, 0, "startsecs=0"),
            (1, 3, "startsecs=0\nexitcodes=0,3"),
            (1, 1, "startsecs=0\nautorestart=OFF"),
            (2, 1, "startsecs=60\nstartretries=1"),
            (2, 0, "startsecs=60\nstartretries=1\nautorestart=Yes"),
        )
    )
    return (
        f"[program:{name}]\n{policy}\n"
        f"command={directory}/record {directory}/{name} {code} {_words(rng, pieces)}\n"
        f"  {_words(rng, pieces)}\n"
        f'environment=V_ONE="{_text(rng, pieces)}",V_TWO=" {_text(rng, pieces)}, "\n'
        + _some(rng, (f"user={user}",), ("umask=027",), ("directory=/usr", "directory=%(here)s"))
    ), runs


def systemd_service(rng, name, directory):
    """Return the content of a service unit, its drop-in and its environment file."""
    plain = (*_COMMON, r"\n", r"\x41", r"\s", r"\"", r"\303\251", "\\\\", "%n", "%J", "%t", "$$")
    pieces = (*plain, r"\.", "${V_A}", "${V_B}", " $V_A ", " $V_B ", "${V_A:-x}", "$V_C", r" \; ")

    def command(key, prefixes, code):
        program = f"{rng.choice(prefixes)}{directory}/record {directory}/{name} {code}"
        return f"{key}={program} {_words(rng, pieces)} \\\n# note\n  $V_B {_words(rng, pieces)}"

    def settings():
        return _some(
            rng,
            ("User=nobody", "User=daemon", "User="),
            ("WorkingDirectory=/usr", "WorkingDirectory=%E"),
            ("UMask=0027",),
            ("Restart=always", "Restart=on-failure", "Restart=on-abnormal", "Restart=no"),
            ("SuccessExitStatus=3", "SuccessExitStatus=NOTIMPLEMENTED", "SuccessExitStatus="),
            ("Environment=",),
            [f'Environment="V_A={_text(rng, plain)} b" V_B={_text(rng, plain)}'] * 3,
            (command("ExecStartPre", ("", "+"), 0), command("ExecStartPre", ("-",), 1)),
        )

    unit = (
        "[Unit]\nStartLimitBurst=2\nStartLimitIntervalSec=1M\n[Service]\n"
        f"EnvironmentFile=-{directory}/%N.env\n"
        f"{command('ExecStart', ('', '', '-', ':'), rng.choice((0, 1, 3)))}\n{settings()}"
    )
    values = ("x", " ", "'a  b'", "\"-t 'c d' *\"", '"\\$\\n"', "\\ ", "\\\n", "#", "$V_A", "''")
    variables = _some(
        rng,
        ("export V_A=1", "not an assignment", "; V_A=2"),
        *([f"V_{each} ={_text(rng, values)}"] * 2 for each in "BC"),
    )
    return unit, f"[Service]\n{settings()}", variables


def omit_unpublished(losses: list[str]) -> list[str]:
    """Remove the loss that every Compose service without `ports` has."""
    return [each for each in losses if ": ports: " not in each]
