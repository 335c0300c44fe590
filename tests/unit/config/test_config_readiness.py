import pytest

from lowsuper.config.daemon import readiness
from lowsuper.core.base.errors import ConfigError
from lowsuper.core.base.units import SECOND
from lowsuper.core.spec.values import ProbeSpec
from tests.support.config_world import load_lines


def load_daemons(*lines):
    return load_lines(*lines).daemons


def problems_of(*lines):
    try:
        return load_lines(*lines).notices
    except ConfigError as error:
        return error.problems


@pytest.mark.parametrize(
    ("text", "kind", "target"),
    [
        ("exec:pg_isready -q", "exec", "pg_isready -q"),
        ("exec: a:b ", "exec", "a:b"),
        ("tcp:127.0.0.1:80", "tcp", "127.0.0.1:80"),
        ("tcp:localhost:080", "tcp", "localhost:80"),
        ("tcp:80", "tcp", "localhost:80"),
        ("tcp::80", "tcp", "localhost:80"),
        ("tcp:*:80", "tcp", "localhost:80"),
        ("TCP:[::1]:65535", "tcp", "[::1]:65535"),
        ("http://127.0.0.1", "http", "//127.0.0.1:80/"),
        ("HTTP://localhost:08080/Ping?a=b:c", "http", "//localhost:8080/Ping?a=b:c"),
        ("http://[::1]:81/a/b", "http", "//[::1]:81/a/b"),
        ("http://[::1]", "http", "//[::1]:80/"),
        ("unix:/run/x.sock", "unix", "/run/x.sock"),
        ("unix:x.sock", "unix", "x.sock"),
        ("unix:@name", "unix", "@name"),
        ("file:/run/a:b", "file", "/run/a:b"),
        ("pidfile", "pidfile", ""),
        (r"log:^ready: \d+$", "log", r"^ready: \d+$"),
        (" Notify ", "notify", ""),
        ("fd:03", "fd", "3"),
    ],
)
def test_ready(text, kind, target):
    assert readiness.parse_ready(text) == ProbeSpec(kind, target)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "there is no way"),
        ("notfy", "did you mean notify"),
        ("gopher:x", "write exec:COMMAND"),
        ("http:x", "is not http://HOST:PORT/PATH"),
        ("http://", "is not http://HOST:PORT/PATH"),
        ("http://:80/", "needs a host"),
        ("http://web.example/", "is a name, which is not looked up"),
        ("http://1.2.3.4:0/", "with a port from 1"),
        ("http://1.2.3.4/a b", "write %20"),
        ("https://1.2.3.4/", "did you mean http"),
        ("notify:x", "takes nothing"),
        ("exec:", "needs something"),
        ("tcp:db.example:5432", "is a name, which is not looked up"),
        ("tcp:01.2.3.4:1", "is a name"),
        ("tcp:1.2.3.4", "is not HOST:PORT"),
        ("tcp:1.2.3.4:0", "is not HOST:PORT"),
        ("tcp:1.2.3.4:65536", "is not HOST:PORT"),
        ("tcp:1.2.3.4:99999999999999", "is not HOST:PORT"),
        ("tcp:::1:80", "needs brackets"),
        ("tcp:[::g]:80", "is not an address of IPv6"),
        ("tcp:[1::2::3]:80", "is not an address of IPv6"),
        ("unix:/run/", "names a directory"),
        ("unix:@", "needs a name"),
        ("unix:/" + "x" * 107, "is longer than 107 bytes"),
        ("file:/run/", "names a directory"),
        ("fd:2", "is not a descriptor from 3 to 1023"),
        ("fd:x", "is not a descriptor"),
        ("exec:a\0b", "holds a NUL byte"),
        ("log:", "needs something after log:"),
        ("log:(a", "is no regular expression of Python's: missing \\), unterminated subpattern"),
        ("log:" + "a" * 1001, "is longer than 1000 characters"),
    ],
)
def test_ready_that_means_nothing_is_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        readiness.parse_ready(text)


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ("log = null", "with log = null nobody reads what it writes"),
        ("log = stderr", "with log = stderr nobody reads what it writes"),
        ("stdin = true", "with stdin it writes straight to the master's output"),
        ("pidfile = /run/x", "with a pidfile it writes straight to the master's output"),
        ("tty = tty1", "what it writes goes to its terminal"),
        ("[uwsgi]\ndaemons-honour-stdin = true", "with daemons-honour-stdin it writes straight to"),
        ("log = ring", ""),
        ("log = /x\npidfile = /run/x", ""),
    ],
)
def test_line_that_nobody_reads_is_not_waited_for(lines, reason):
    lines = ("[daemon:web]", "command = x", "ready = log:x", *lines.splitlines())
    problems = [problem for problem in problems_of(*lines) if problem.is_error]
    assert [problem.origin.key for problem in problems] == (["ready"] if reason else [])
    assert all(reason in problem.reason for problem in problems)


@pytest.mark.parametrize("text", ["exec:true", "tcp:80", "unix:/s", "http://127.0.0.1:1/x"])
def test_health_is_looked_at_as_readiness_is(text):
    assert readiness.parse_health(text) == readiness.parse_ready(text)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("notify", "notify tells when it is ready, and nothing afterwards; write exec:COMMAND"),
        ("file:/x", "tells when it is ready"),
        ("ping", "there is no such check"),
        ("tcp:x", "is not HOST:PORT"),
    ],
)
def test_health_that_cannot_be_looked_at_again_is_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        readiness.parse_health(text)


@pytest.mark.parametrize(
    ("lines", "reason"),
    [
        ("health_every = 5s", "health_every=5s: does nothing without health"),
        ("health_fails = 5", "health_fails=5: does nothing without health"),
        ("health_grace = 5", "health_grace=5: does nothing without health"),
        ("type = oneshot\nhealth = exec:true", "contradicts type = oneshot"),
        ("every = 1h\nhealth = exec:true", "contradicts every, with which"),
    ],
)
def test_health_that_means_nothing_is_refused(lines, reason):
    (problem,) = problems_of("[daemon:web]", "command = x", *lines.splitlines())
    text = f"{problem.origin.key}={problem.origin.value}: {problem.reason}"
    assert problem.is_error
    assert reason in text


@pytest.mark.parametrize(
    ("text", "is_one"),
    [
        ("::", True),
        ("::1", True),
        ("fe80::1:2", True),
        ("1:2:3:4:5:6:7:8", True),
        ("1:2:3:4:5:6:7::", True),
        ("::ffff:1.2.3.4", True),
        ("1:2:3:4:5:6:1.2.3.4", True),
        ("1:2:3:4:5:6:7", False),
        ("1:2:3:4:5:6:7:8:", False),
        ("1:2:3:4:5:6:7:8::", False),
        ("1.2.3.4::", False),
        ("fe80::1%eth0", False),
        ("12345::", False),
        ("", False),
    ],
)
def test_address_of_ipv6(text, is_one):
    assert readiness.is_ipv6(text) == is_one


@pytest.mark.parametrize("text", ["a, b;c", "a b c", "a,b,,c,a"])
def test_names(text):
    assert readiness.parse_names(text) == ("a", "b", "c")


@pytest.mark.parametrize(("text", "reason"), [(" ,", "empty"), ("a*", "pattern"), ("a/b", "holds")])
def test_names_that_are_none_are_refused(text, reason):
    with pytest.raises(ValueError, match=reason):
        readiness.parse_names(text)


def test_keys_of_a_section_and_of_a_line():
    section, line, _ = load_daemons(
        "attach-daemon2 = name=one,cmd=x,ready=tcp:80,start_timeout=1m,groups=web",
        "attach-daemon2 = name=two,cmd=x,ready='exec:a, b',requires='one, db',after=one",
        "attach-daemon2 = name=db,cmd=x,type=oneshot",
    )
    assert section.ready == ProbeSpec("tcp", "localhost:80")
    assert (section.start_timeout, section.groups) == (60 * SECOND, ("web",))
    assert line.ready == ProbeSpec("exec", "a, b")
    assert (line.requires, line.after) == (("one", "db"), ("one",))


def test_order_of_daemons_that_exist_has_no_problem():
    lines = [f"attach-daemon2 = name=d{n},cmd=x,after=d{n - 1},wants=d0" for n in range(2, 300)]
    assert not problems_of(
        "attach-daemon2 = name=d0,cmd=x", "attach-daemon2 = name=d1,cmd=x,requires=d0", *lines
    )


def test_unknown_daemon_and_the_daemon_itself_are_refused():
    one, other = problems_of(
        "attach-daemon2 = name=web,cmd=x,requires=postgers,after=web",
        "attach-daemon2 = name=postgres,cmd=x",
    )
    assert (one.origin.key, one.reason) == ("requires", "there is no daemon postgers")
    assert one.advice == "did you mean postgres?"
    assert (other.origin.key, other.reason) == ("after", "web is this daemon itself")


@pytest.mark.parametrize(
    "keys",
    [
        ("requires", "after", "wants"),
        ("after", "after", "after"),
        ("wants", "requires", "requires"),
    ],
)
def test_circle_is_named(keys):
    found = problems_of(
        "attach-daemon2 = name=z,cmd=x,after=a",
        f"attach-daemon2 = name=a,cmd=x,{keys[0]}=b",
        f"attach-daemon2 = name=b,cmd=x,{keys[1]}=c",
        f"attach-daemon2 = name=c,cmd=x,{keys[2]}=a",
    )
    (problem,) = found
    assert problem.is_error
    assert "a -> b -> c -> a" in problem.reason
    assert (problem.daemon, problem.origin.key) == ("a", keys[0])


def test_two_circles_are_both_named():
    found = problems_of(
        "attach-daemon2 = name=a,cmd=x,after=b",
        "attach-daemon2 = name=b,cmd=x,after=a",
        "attach-daemon2 = name=c,cmd=x,after=d",
        "attach-daemon2 = name=d,cmd=x,after=c",
    )
    assert [each.reason.rpartition(": ")[2] for each in found] == ["a -> b -> a", "c -> d -> c"]


def test_daemon_that_could_not_be_read_is_no_unknown_one():
    problems = problems_of("attach-daemon2 = name=web,cmd=x,after=db", "[daemon:db]", "control = 1")
    assert [each.reason for each in problems] == ["there is no command"]


@pytest.mark.parametrize(
    ("keys", "key", "reason"),
    [
        ("ready=pidfile", "ready", "there is no pidfile"),
        ("start_timeout=3", "start_timeout", "means nothing without ready"),
        ("type=oneshot,ready=notify", "ready", "contradicts type = oneshot"),
        ("type=oneshot,pidfile=/run/x", "pidfile", "contradicts type = oneshot"),
        ("type=oneshot,watchdog=3", "watchdog", "contradicts type = oneshot"),
        ("ready=notify,root=/r,namespaces=net", "ready", "no socket can be reached"),
    ],
)
def test_contradiction_is_refused(keys, key, reason):
    (problem,) = problems_of(f"attach-daemon2 = name=web,cmd=x,{keys}")
    assert problem.is_error
    assert problem.origin.key == key
    assert reason in problem.reason


def test_shell_that_stays_cannot_notify_for_its_program():
    command = "cmd=cd / && x"
    (problem,) = problems_of(f"attach-daemon2 = name=web,{command},ready=notify")
    assert not problem.is_error
    assert problem.advice == "add notify_access = all"
    assert not problems_of(f"attach-daemon2 = name=web,{command},ready=notify,notify_access=all")


def test_pidfile_of_a_smart_daemon_is_a_way_to_be_ready():
    (daemon,) = load_daemons("attach-daemon2 = name=web,cmd=x,ready=pidfile,pidfile=/run/x")
    assert daemon.ready == ProbeSpec("pidfile")


def test_types_and_access():
    assert readiness.parse_type(" Oneshot") == "oneshot"
    assert readiness.parse_access("all") == "all"
    with pytest.raises(ValueError, match="did you mean oneshot"):
        readiness.parse_type("one-shot")
