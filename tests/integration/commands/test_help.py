"""`lowsuper help`, `lowsuper example`, and files named like a subcommand."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import lowsuper
from lowsuper import cli
from lowsuper.commands import guides, help_search, help_terms, usage
from lowsuper.commands import help as entry
from lowsuper.commands.subcommands import LOCAL_SUBCOMMANDS
from lowsuper.config.advice.hints import ADVICE
from lowsuper.config.daemon import keys
from lowsuper.config.instance import machine, options
from lowsuper.core.verbs import SUBCOMMANDS
from tests.support.masters import ROOT


def run_cli(capfd, *words):
    """Return the exit status, stdout and stderr of a command line."""
    status = cli.main(words)
    return status, *capfd.readouterr()


def test_help_without_a_topic_prints_usage(capfd):
    assert run_cli(capfd, "help") == (0, usage.USAGE, "")


def test_search_for_an_option_loads_no_other_command():
    program = "import sys, lowsuper.cli as c; c.main(['help', 'keep-logs']); print(*sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert "--keep-logs is an option of run" in output
    assert not re.findall(r"lowsuper\.(?:check|convert|image|init|jail|session)\.\S+", output)


@pytest.mark.parametrize(("words", "fd"), [(["--help"], 1), ([], 2)])
def test_first_commands_stay_on_a_small_terminal(capfd, monkeypatch, words, fd):
    monkeypatch.setattr("os.isatty", lambda each: each == fd)
    lines = run_cli(capfd, *words)[fd].splitlines()
    screen = lines[-23:]
    commands = {line.split()[1] for line in screen if line.startswith("  lowsuper ")}
    assert {"check", "run", "status", "why", "logs", "shutdown"} <= commands
    assert max(map(len, screen)) <= 80
    assert sorted(lines) == sorted(usage.USAGE.splitlines())


@pytest.mark.parametrize("topic", [*guides.TOPICS, "Django", "tutorial"])
def test_topic_names_a_guide_about_it(capfd, topic):
    status, text, _ = run_cli(capfd, "help", topic)
    assert status == 0
    assert topic.lower() in Path(text.partition(" see ")[2].strip()).read_text().lower()


@pytest.mark.parametrize("site", ["lib/python3.11/site-packages", "lib/lowsuper/1.0", "."])
def test_guide_is_found_in_the_prefix_of_the_package(capfd, monkeypatch, tmp_path, site):
    pages = tmp_path / "share/doc/lowsuper"
    pages.mkdir(parents=True)
    for name in ("workstation", "ready", "status"):
        (pages / f"{name}.rst").touch()
    entry.load_entries()  # while the package is still in its place
    monkeypatch.setattr(lowsuper, "__path__", [str(tmp_path / site / "lowsuper")])
    assert f"{pages}/workstation.rst" in run_cli(capfd, "help", "workstation")[1]
    assert str(pages) not in run_cli(capfd, "help", "ready", "status")[1]
    assert "integration-tests.rst" in run_cli(capfd, "help", "pytest")[1], "although it is missing"
    assert "vagrant-tests.rst" in run_cli(capfd, "help", "vagrant")[1]


def test_every_key_and_option_has_an_entry():
    for name in (*keys.NAMES, *machine.NAMES, *options.NAMES, *options.READER_OPTIONS):
        assert "".join(entry.describe(name)).strip(), name


def test_help_prints_type_default_and_page(capfd):
    status, text, _ = run_cli(capfd, "help", "stop-timeout")
    assert status == 0
    assert text.startswith("stop_timeout = time ")
    assert "Default: 8s" in text
    assert "lowsuper-daemon(5)" in text


@pytest.mark.parametrize(
    ("word", "answer"),
    [
        ("stop_signal", "Default: TERM"),
        ("restart", "Default: always"),
        ("stop", "usage: lowsuper stop"),
        ("check", "lowsuper check --help"),
        ("socket", "help listen"),
        ("stop_signal", "SIGKILL"),
        ("reload", "use apply"),
        ("listen", "Address already in use"),
        ("pidfile", "Default: none"),
        ("status", "is-healthy"),
        ("run", "./lowsuper.ini"),
    ],
)
def test_first_paragraph_has_the_everyday_answer(word, answer):
    assert answer in next(entry.describe(word)).partition("\n\n")[0]


def test_first_paragraph_of_every_setting_has_its_default():
    late = [
        x.names
        for x in entry.load_entries()
        if "Default:" in "\n".join(x.lines).partition("\n\n")[2]
    ]
    assert late == []


def test_command_is_not_described_as_an_option_of_uwsgi(capfd):
    assert options.ignored_category("reload")
    assert "uWSGI" not in run_cli(capfd, "help", "reload")[1]


def test_help_prints_both_the_key_and_the_option_of_a_name():
    assert len(list(entry.describe("pidfile"))) == 2


def test_help_has_no_markup_and_fits_a_terminal():
    for each in (*entry.load_entries(), *entry.load_entries("commands")):
        for line in each.lines:
            assert len(line) < 80
            text = line.replace("/**/", "/").replace(" ** ", " ")  # the wildcard of `watch`
            assert not any(markup in text for markup in ("**", "``", "\\ ", "\\("))


@pytest.mark.parametrize(
    ("word", "near"),
    [("stop_timout", "stop_timeout"), ("staus", "status"), ("memmory", "cgroup_memory_max")],
)
def test_unknown_topic_gets_suggestions(capfd, word, near):
    status, text, error = run_cli(capfd, "help", word)
    assert (status, text) == (1, "")
    assert near in error.partition("did you mean ")[2]


@pytest.mark.parametrize(
    ("word", "command"),
    [
        ("private-localhost", "run"),
        ("--keep-logs", "run"),
        ("images", "convert"),
        ("rolling", "restart"),
    ],
)
def test_option_of_a_command_leads_to_that_command(capfd, word, command):
    _, text, _ = run_cli(capfd, "help", word)
    assert f"lowsuper {command} --help" in text


def read_list(text):
    """Return the summary of each name in a list of related settings."""
    return dict(re.findall(r"^  (\S.*?)  +(\S.*)", text, re.MULTILINE))


@pytest.mark.parametrize(
    ("word", "best"),
    [
        ("rotate", "log_maxsize"),
        ("Rotation", "log_maxsize"),
        ("memory", "cgroup_memory_max"),
        ("RAM", "cgroup_memory_max"),
        ("logging", "log"),
        ("dependency", "requires"),
        ("socket activation", "listen"),
        ("failover", "legion"),
        ("MemoryMax", "cgroup_memory_max"),
        ("upgrade", "lowsuper reexec"),
        ("depends", "requires"),
        ("ulimit", "rlimit_nofile"),
        ("oneshot", "type"),
        ("ListenStream", "listen"),
        ("--kill-timeout", "stop_timeout"),
        ("reread", "lowsuper diff"),
        ("ProtectHome=yes", "protect_home"),
        ("Type=notify", "ready"),
        ("deploy.replicas", "replicas"),
        ("affinity", "cgroup_cpuset_cpus"),
        ("InaccessibleDirectories", "mounts"),
        ("su", "uid"),
        ("runuser", "uid"),
        ("docker", "image"),
    ],
)
def test_everyday_word_lists_the_best_match_first_and_still_fails(capfd, word, best):
    status, text, error = run_cli(capfd, "help", word)
    assert (status, error) == (1, "")
    assert next(iter(read_list(text))) == best
    # The path of a guide has any length.
    assert max(len(x) for x in text.splitlines() if not x.endswith(".rst")) < 80


@pytest.mark.parametrize(
    ("word", "name"), [("graceful", "stopsignal"), ("rollback", "auto_revert")]
)
def test_list_has_the_beginning_of_each_entry(capfd, word, name):
    summary = read_list(run_cli(capfd, "help", word)[1])[name].removesuffix(" ...")
    assert " ".join(next(entry.describe(name)).split("\n", 1)[1].split()).startswith(summary)


@pytest.mark.parametrize(("word", "name"), [("ulimit", "rlimit_nofile"), ("instances", "replicas")])
def test_first_match_has_its_whole_first_sentence(capfd, word, name):
    (match,) = help_search.select([name], entry.load_entries())
    text = run_cli(capfd, "help", word)[1]
    assert match.summary in " ".join(text.split())
    assert max(map(len, text.splitlines())) < 80


def test_sentence_that_introduces_a_list_ends_before_the_default():
    entries = [help_search.HelpEntry(["key"], ["key", "    Mount these:", "    Default: false."])]
    assert help_search.select(["key"], entries)[0].summary == "Mount these:"


@pytest.mark.parametrize(
    ("word", "names"),
    [("su", ["uid"]), ("depends", ["requires", "wants"]), ("workers", ["replicas"])],
)
def test_translated_word_lists_no_entry_that_merely_mentions_it(capfd, word, names):
    assert list(read_list(run_cli(capfd, "help", word)[1])) == names


def test_translated_word_still_lists_the_settings_that_are_named_after_it(capfd):
    assert "probe_timeout" in read_list(run_cli(capfd, "help", "timeout")[1])


def test_background_means_the_master_and_not_the_daemon_key(capfd):
    status, text, _ = run_cli(capfd, "help", "background")
    assert status == 1
    (summary,) = read_list(text).values()
    assert "(-d)" in summary


@pytest.mark.parametrize(("word", "guide"), [("resurrect", "server"), ("docker", "containers")])
def test_word_that_leads_to_a_guide_still_fails(capfd, word, guide):
    status, text, _ = run_cli(capfd, "help", word)
    assert status == 1
    assert f"{guide}.rst" in text.splitlines()[0]


def test_everyday_word_that_uwsgi_has_too_gets_the_list_and_still_succeeds(capfd):
    status, text, _ = run_cli(capfd, "help", "workers")
    assert status == 0
    assert "replicas" in read_list(text.partition("uWSGI option")[2])


@pytest.mark.parametrize(
    ("word", "other"), [("directory", "chdir"), ("instances", "replicas"), ("boot", "server.rst")]
)
def test_exact_name_begins_with_its_everyday_meaning_and_still_succeeds(capfd, word, other):
    status, text, _ = run_cli(capfd, "help", word)
    assert status == 0
    assert other in text.splitlines()[0]
    assert text.endswith("\n".join(entry.describe(word)))


@pytest.mark.parametrize("topic", help_terms.ANSWERS)
def test_answer_names_examples_and_guides_that_exist(capfd, topic):
    status, text, _ = run_cli(capfd, "help", topic)
    assert status == 0
    commands = re.findall(r"run: lowsuper (help|example) (\S+)", text)
    assert commands
    assert not any(run_cli(capfd, *each)[0] for each in commands)


def test_words_of_other_supervisors_lead_to_something_that_exists():
    assert help_terms.SETTINGS.keys() <= {name for x in entry.load_entries() for name in x.names}
    assert help_terms.COMMANDS.keys() <= {x.names[0] for x in entry.load_entries("commands")}
    assert {name for name, _ in help_terms.GUIDES} <= set(guides.TOPICS.values())


def test_verb_finds_its_noun():
    entries = [help_search.HelpEntry(["key"], ["key", "    Hard dependencies."])]
    assert help_search.search("depending", entries)


def test_long_list_is_cut_and_says_so(capfd):
    text = run_cli(capfd, "help", "logging")[1]
    assert len(read_list(text)) == help_search.MAX_MATCHES
    assert re.search(r"\d+ more", text)


@pytest.mark.parametrize("word", ["", "?", "qqqq", "no-such-thing"])
def test_word_without_a_match_is_an_error(capfd, word):
    status, text, error = run_cli(capfd, "help", word)
    assert (status, text) == (1, "")
    assert "unknown" in error


@pytest.mark.parametrize(("word", "related"), [("port", "namespace-publish"), ("volume", "mounts")])
def test_setting_of_another_supervisor_gets_its_hint_and_the_related_settings(capfd, word, related):
    text = " ".join(run_cli(capfd, "help", word)[1].split())
    assert related in text.partition(ADVICE[word])[2]


def test_examples_are_listed_and_printed(capfd):
    _, names, _ = run_cli(capfd, "example")
    directory = ROOT / "lowsuper" / "examples"
    files = sorted(file.name.removesuffix(".ini") for file in directory.iterdir())
    assert [line.split()[0] for line in names.splitlines()] == files
    assert all(len(line.split()) > 3 for line in names.splitlines()), "each says what it is"
    assert run_cli(capfd, "example", "celery")[1] == (directory / "celery.ini").read_text()
    for name in ("node-preload.cjs", "power.sh"):
        assert run_cli(capfd, "example", name)[1] == (directory / name).read_text()
    assert run_cli(capfd, "example", "celary")[::2] == (
        1,
        "lowsuper: example: unknown example celary; did you mean celery?\n",
    )
    assert run_cli(capfd, "example", "../cli.py")[0] == 1


def test_no_new_subcommand_hides_a_configuration_file():
    older = """
        adopt apply boot check completion diff doctor enter events halt help instances is-active
        is-failed is-ready kexec legion list logs poweroff reboot reexec reload reset-failed restart
        run shutdown signal start status stop tree try-restart version wait why
    """
    assert {*SUBCOMMANDS, *LOCAL_SUBCOMMANDS} - set(older.split()) == set(cli._NEWER_SUBCOMMANDS)


@pytest.mark.slow_matrix
@pytest.mark.parametrize("verb", ["convert", "example", "disable", "enable", "attach"])
def test_file_named_like_newer_subcommand_still_runs(masters, verb):
    path = masters.write("control = x\nattach-control-daemon = sh -c 'exit 3'\n", verb)
    master = masters.launch(path.name)
    master.wait_line(f"using ./{verb} as the configuration")
    assert master.wait() == 3


@pytest.mark.parametrize("words", [("pytest", "-v"), ("--timeout", "5", "true")])
def test_missing_double_dash_is_reported(masters, words):
    file = masters.write("attach-daemon = sleep 1000\n")
    front = masters.launch("run", str(file), *words)
    front.wait_line("run: missing -- before the command")
    assert front.wait() == 78


def test_help_fits_80_columns(capfd):
    for words in ((), *((name,) for name in (*SUBCOMMANDS, "run"))):
        assert max(map(len, run_cli(capfd, *words, "--help")[1].splitlines())) <= 80, words
