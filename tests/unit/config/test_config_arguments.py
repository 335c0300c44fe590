"""Options from the command line and the environment."""

import pytest

from lowsuper.config.read.arguments import parse_arguments, parse_environment
from lowsuper.core.base.errors import ConfigError


def parse(*words):
    return [(option.name, option.value) for option in parse_arguments(words)]


def refuse(*words):
    with pytest.raises(ConfigError) as caught:
        parse_arguments(words)
    return [f"{each.origin.key}: {each.reason}; {each.advice}" for each in caught.value.problems]


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["a.ini"], [("ini", "a.ini")]),
        (["--ini", "a.ini"], [("ini", "a.ini")]),
        (["--ini=a.ini"], [("ini", "a.ini")]),
        (["--attach-daemon", "memcached -p 1"], [("attach-daemon", "memcached -p 1")]),
        (["--attach-daemon", "--strange"], [("attach-daemon", "--strange")]),
        (["a.ini", "--master", "b.ini"], [("master", ""), ("ini", "a.ini"), ("ini", "b.ini")]),
        (["--die-on-term=false"], [("die-on-term", "false")]),
        (["-M", "-d", "log"], [("master", ""), ("daemonize", "log")]),
        (["-Mdlog"], [("master", ""), ("daemonize", "log")]),
        (["-S", "x=1", "--set-ph", "y=2"], [("set", "x=1"), ("set-ph", "y=2")]),
        (["-s", ":3031", "-H", "/venv"], [("socket", ":3031"), ("home", "/venv")]),
        (["--log-date", "a.ini"], [("log-date", ""), ("ini", "a.ini")]),
        (["--if-env", "X", "--env", "A=b", "--endif"], [
            ("if-env", "X"), ("env", "A=b"), ("endif", ""),
        ]),
        (["--processes", "4", "--enable-threads", "x"], [
            ("processes", "4"), ("enable-threads", ""), ("ini", "x"),
        ]),
        (["--declare-option", "red=env=$1", "--red", "A=b"], [
            ("declare-option", "red=env=$1"), ("red", "A=b"),
        ]),
        (["--", "--x.ini"], [("ini", "--x.ini")]),
        (["-"], [("ini", "-")]),
    ],
)  # fmt: skip
def test_command_line(words, expected):
    assert parse(*words) == expected


def test_unknown_option_suggests_the_closest_match():
    assert refuse("--atach-daemon", "x") == [
        "--atach-daemon: unknown option; did you mean attach-daemon?"
    ]


def test_instance_option_of_a_client_gets_its_own_advice():
    assert "lowsuper COMMAND FILE" in refuse("-n", "a.ini")[0]
    assert "COMMAND" not in refuse("-%")[0]


def test_unknown_option_without_a_close_match_suggests_a_placeholder():
    assert refuse("--qqqqqq=1") == [
        "--qqqqqq: unknown option; to define a placeholder, use --set-ph qqqqqq=VALUE"
    ]


def test_all_command_line_errors_are_reported_together():
    assert len(refuse("--qqqqqq", "-?", "--attach-daemon")) == 3


def test_missing_value_is_refused():
    assert refuse("--chdir") == ["--chdir: missing value; "]


def test_environment():
    environ = {
        "UWSGI_TOUCH_RELOAD": "/x",
        "LOWSUPER_ATTACH_DAEMON": "memcached",
        "UWSGI_RELOADS": "3",
        "UWSGI_MY_THING": "v",
        "PATH": "/bin",
    }
    found = [(each.name, each.value, each.placeholder) for each in parse_environment(environ)]
    assert found == [
        ("touch-reload", "/x", False),
        ("attach-daemon", "memcached", False),
        ("my-thing", "v", True),
    ]


@pytest.mark.parametrize("words", [["--except", "mailer"], ["--except=mailer"], ["--except"]])
def test_except_is_no_abbreviation(words):
    (error,) = refuse(*words)
    assert "--only" in error


def test_uwsgi_command_lines_that_resemble_except_are_accepted():
    assert parse("--exception", "x") == [("exception-handler", "x")]
    assert parse("--declare-option", "except=env=SKIP=$1", "--except", "x")[1] == ("except", "x")


@pytest.mark.parametrize(
    ("value", "options"), [("web", []), ("web :9191 90 bf-cbc:x", ["legion", "legion-node"])]
)
def test_variables_that_a_legion_sets_are_no_options(value, options):
    environ = {"LOWSUPER_LEGION": value, "LOWSUPER_LEGION_NODE": "web b:9191"}
    assert [each.name for each in parse_environment(environ)] == options
