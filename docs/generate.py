#!/usr/bin/env python3
"""Write the tables of options and daemon keys into the documentation.

They come from the parser's own tables (`lowsuper.config.options`, `lowsuper.config.keys`) and
stand between the lines `.. generated: NAME` and `.. end of generated`. With `--check` nothing is
written, and the status is 1 if a page is out of date.
"""

from __future__ import annotations

import fnmatch
import re
import sys
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING

ROOT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(ROOT))

from lowsuper.config import keys, machine, options  # noqa: E402  # the path above comes first
from lowsuper.ctl import entry  # noqa: E402

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

PAGES = (ROOT / "docs/lowsuper.conf.5.rst",)

KEY_SUBJECTS = {
    "What runs, and where": ("command name type groups chdir root mounts tty stdin", "VALUES"),
    "User and rights": ("uid gid caps seccomp no_new_privs umask", "LIMITS AND ISOLATION"),
    "Environment and sockets": (
        "env envfile credential clean_env listen",
        "ENVIRONMENT AND SOCKETS",
    ),
    "Output": ("log log_*", "OUTPUT"),
    "Stop and reload": (
        "stopsignal stop_timeout stop_group reloadsignal touch control",
        "SMART DAEMONS",
    ),
    "What follows its end": (
        "restart backoff max_throttle max_restarts on_give_up success_codes quick_restart",
        "QUICK RESTARTS",
    ),
    "Readiness and order": (
        "ready requires wants after start_timeout min_uptime watchdog notify_access",
        "READINESS AND ORDER",
    ),
    "Health": ("health health_*", "HEALTH"),
    "When it is started": ("start idle_stop overlap", "ON DEMAND, BY HAND, WITHOUT A GAP"),
    "At certain times": ("at every timezone jitter", "AT CERTAIN TIMES"),
    "Life beyond lowsuper": ("pidfile daemonize freq notifypid", "SMART DAEMONS"),
    "Limits": ("nice oom_score rlimit_* cgroup_*", "LIMITS AND ISOLATION"),
    "Namespaces": ("ns_pid ns_init namespaces hostname netns", "LIMITS AND ISOLATION"),
    "One of several machines": ("legion", "lowsuper-legion(7)"),
}
"""The keys of a daemon by subject, with the section that says more of them."""

OPTION_SUBJECTS = {
    "Daemons": (
        "attach-* smart-attach-* daemons-honour-stdin honour-stdin binsh",
        "ATTACH-DAEMON2, SMART DAEMONS",
    ),
    "Commands for certain times": ("cron cron2 unique-* cron-*", "AT CERTAIN TIMES"),
    "Environment and place": (
        "env run-env unenv envdir chdir chdir2 umask",
        "ENVIRONMENT AND SOCKETS",
    ),
    "User and rights": (
        "uid gid add-gid no-initgroups cap keep-caps master-as-root drop-after-init",
        "THE JAIL",
    ),
    "Limits of all daemons": (
        "max-fd limit-* prio kill-domain cgroup cgroup-*",
        "LIMITS AND ISOLATION, CONTROLLERS",
    ),
    "Log": ("log logto logto2 logger daemonize daemonize2 log-* logfile-* touch-log*", "OUTPUT"),
    "Stop and reload": (
        "reload-mercy touch-reload touch-settle die-on-term exit-* vacuum",
        "",
    ),
    "The master's own files": (
        "instance pidfile pidfile2 safe-pidfile state-dir runtime-dir master-fifo",
        "FILES in lowsuper(8)",
    ),
    "Control": ("control-*", "THE CONTROL SOCKET"),
    "Hooks": (
        "exec-* hook-* mount-* umount-* touch-exec print file-write wait-for-*",
        "HOOKS",
    ),
    "Statistics": ("stats stats-* metrics chmod-socket", "STATISTICS"),
    "The jail": (
        "namespace namespace-* chroot pivot-root unshare unshare2 setns setns-* jailed re-fork",
        "THE JAIL",
    ),
    "Legions": ("legion legion-* multicast-ttl", "lowsuper-legion(7)"),
    "Process titles": ("auto-procname procname-*", ""),
    "A file that uWSGI runs, too": ("master ignore-options", "lowsuper-uwsgi(7)"),
}
"""The same for the options of the master."""

_COMMON_OPTIONS = """
attach-daemon attach-daemon2 smart-attach-daemon env chdir uid gid logto touch-reload reload-mercy
exec-as-root namespace max-fd
"""
_COMMON_WORDS = """
command name uid gid chdir env stopsignal stop_timeout pidfile touch control ready requires restart
log ns_pid caps cgroup_memory_max legion
"""
COMMON = frozenset(_COMMON_WORDS.split())
"""The keys that most files have, in a table before all others."""
BLOCK = re.compile(
    r"^\.\. generated: (?P<name>\S+)\n.*?^\.\. end of generated$", re.DOTALL | re.MULTILINE
)


def find_subjects(
    names: Iterable[str], subjects: dict[str, tuple[str, str]]
) -> dict[str, list[str]]:
    """Return the names of each subject, in its own order.

    Raises:
        ValueError: a name has no subject, or several.
    """
    found: dict[str, list[str]] = {subject: [] for subject in subjects}
    places: dict[str, list[tuple[str, int]]] = {name: [] for name in names}
    for subject, (words, _) in subjects.items():
        for place, pattern in enumerate(words.split()):
            for name in fnmatch.filter(places, pattern):
                places[name].append((subject, place))
    for name, here in places.items():
        if len({subject for subject, _ in here}) != 1:
            raise ValueError(f"{name} is in {len(here)} subjects of docs/generate.py")
        found[here[0][0]].append(name)
    for subject, members in found.items():
        members.sort(key=lambda name: places[name][0][1])
        assert members, subject
    return found


def tabulate_subjects(subjects: dict[str, tuple[str, str]]) -> Iterator[str]:
    """Yield a table of what there is about each subject, and where more is said of it."""
    rows: list[tuple[str, str, str]] = []
    for subject, (words, section) in subjects.items():
        shown = " ".join(f"**{word}**" for word in words.replace("*", "...").split())
        lines = textwrap.wrap(shown, 62, break_on_hyphens=False)
        more = [*textwrap.wrap(section, 24), *[""] * len(lines)]
        rows += zip([subject, *[""] * len(lines)], lines, more, strict=False)
        rows += (("", "", each) for each in more[len(lines) :] if each)
    widths = [max(len(row[column]) for row in rows) for column in range(3)]
    ruler = " ".join("=" * width for width in widths)
    yield ruler
    for row in rows:
        yield " ".join(map(str.ljust, row, widths)).rstrip()
    yield ruler
    yield ""


def list_keys(table: Iterable[keys.Key] = keys.KEYS, more: str = "") -> Iterator[str]:
    """Yield a definition list of keys, as a manual page has it; `more` is for those that add."""
    for key in table:
        value = entry.PARSER_VALUES[key.parse.__name__]
        names = ", ".join(f"**{name}**" for name in key.names)
        yield f"{names} = *{value}*"
        yield f"    {entry.begin(key.help)}.{more if key.adds else ''}"
        yield ""


def list_daemon_keys() -> Iterator[str]:
    """Yield the keys of daemons, by subject."""
    table = {key.names[0]: key for key in keys.KEYS}
    for subject, names in find_subjects(table, KEY_SUBJECTS).items():
        yield from (subject, "-" * len(subject), "")
        yield from list_keys(table[name] for name in names)


def list_machine_keys() -> Iterator[str]:
    """Yield the same of the keys of [machine]."""
    return list_keys(machine.MACHINE_KEYS, " Can be given several times.")


def list_options() -> Iterator[str]:
    """Yield a definition list of the options, by subject."""
    table = {row.names[0]: row for row in options.OPTIONS}
    for subject, names in find_subjects(table, OPTION_SUBJECTS).items():
        yield from (subject, "-" * len(subject), "")
        yield from _list_rows(table[name] for name in names)


def _list_rows(rows: Iterable[options.OptionRow]) -> Iterator[str]:
    for row in rows:
        names = ", ".join(f"**{name}**" for name in row.names)
        short = f" (on the command line also **-{row.short}**)" if row.short else ""
        again = " Can be given several times." if row.kind in entry.REPEATABLE else ""
        yield f"{names} = *{entry.KIND_VALUES[row.kind]}*"
        yield f"    {entry.begin(row.help)}{short}.{again}"
        yield ""


def tabulate_keys() -> Iterator[str]:
    """Yield a table of the common daemon keys."""
    return _tabulate((key.names[0], key.help) for key in keys.KEYS if key.names[0] in COMMON)


def tabulate_options() -> Iterator[str]:
    """Yield a table of the common options."""
    common = _COMMON_OPTIONS.split()
    return _tabulate((row.names[0], row.help) for row in options.OPTIONS if row.names[0] in common)


def _tabulate(pairs: Iterable[tuple[str, str]]) -> Iterator[str]:
    rows = [(f"**{name}**", text) for name, text in pairs]
    width = max(len(name) for name, _ in rows)
    ruler = f"{'=' * width} {'=' * max(len(text) for _, text in rows)}"
    yield ruler
    for name, text in rows:
        yield f"{name.ljust(width)} {text}"
    yield ruler
    yield ""


BLOCKS: dict[str, Callable[[], Iterable[str]]] = {
    "keys": list_daemon_keys,
    "machine-keys": list_machine_keys,
    "options": list_options,
    "key-table": tabulate_keys,
    "option-table": tabulate_options,
    "key-subjects": lambda: tabulate_subjects(KEY_SUBJECTS),
    "option-subjects": lambda: tabulate_subjects(OPTION_SUBJECTS),
}


def render(text: str) -> str:
    """Return a page with every generated block made anew."""

    def replace(match: re.Match[str]) -> str:
        name = match["name"]
        return "\n".join((f".. generated: {name}", "", *BLOCKS[name](), ".. end of generated"))

    return BLOCK.sub(replace, text)


def main() -> int:
    """Write, or with `--check` compare, every page; return the exit status."""
    stale = False
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        wanted = render(text)
        if wanted == text:
            continue
        stale = True
        if "--check" in sys.argv[1:]:
            sys.stderr.write(f"{page.relative_to(ROOT)} is out of date: run docs/generate.py\n")
        else:
            page.write_text(wanted, encoding="utf-8")
    return int(stale and "--check" in sys.argv[1:])


if __name__ == "__main__":
    sys.exit(main())
