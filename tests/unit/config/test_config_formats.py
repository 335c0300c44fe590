"""YAML, JSON and XML configuration files, and the line numbers of their options."""

import pytest

from lowsuper.config.read import formats
from lowsuper.config.read import ini as text
from lowsuper.core.base.errors import ConfigError
from tests.support.pure.config_world import CWD, FakeEnvironment, problems_of

YAML = """\
uwsgi:
  strict: true
  set-ph: base=/srv/%n
  umask: 022  # octal
  master: yes
  attach-daemon:
    - ./web --port 8080
    - "sh -c 'echo a: b'"
  env: [A=1, "B=2 # no comment"]
  chdir: "%(base)"
daemon:db:
  command: /srv/db
  stop_timeout: 30s
  ns_pid:
other: {attach-daemon: sleep 9}
"""
JSON = """{
  "uwsgi": {
    "strict": true,
    "set-ph": "base=/srv/%n",
    "umask": "022", "master": true,
    "attach-daemon": [
      "./web --port 8080",
      "sh -c 'echo a: b'"
    ],
    "env": ["A=1", "B=2 # no comment"],
    "chdir": "%(base)"
  },
  "daemon:db": {"command": "/srv/db",
    "stop_timeout": 30,
    "ns_pid": true},
  "other": {"attach-daemon": "sleep 9"}
}
"""
XML = """\
<?xml version="1.0"?>
<uwsgi>
  <strict/>
  <set-ph>base=/srv/%n</set-ph>
  <umask>022</umask><master/>
  <!-- a comment -->
  <attach-daemon>./web --port 8080</attach-daemon>
  <attach-daemon>sh -c 'echo a: b'</attach-daemon>
  <env>A=1</env>
  <env>B=2 # no comment</env>
  <chdir>%(base)</chdir>
</uwsgi>
"""


def load(text, name, *arguments):
    return FakeEnvironment({f"{CWD}/{name}": text}).load(*(arguments or (name,)))


@pytest.fixture(autouse=True)
def _needs_yaml(request):
    if "yaml" in request.node.name.lower():
        pytest.importorskip("yaml")


@pytest.mark.parametrize(
    ("name", "text", "lines"),
    [("app.yaml", YAML, (7, 8, 11)), ("app.json", JSON, (7, 8, 13)), ("app.xml", XML, (7, 8))],
)
def test_file_is_read_as_the_same_options_with_their_lines(name, text, lines):
    spec = load(text, name)
    assert (spec.name, spec.umask, spec.chdir) == ("app", 0o22, "/srv/app")
    assert [(each.name, each.value) for each in spec.env] == [("A", "1"), ("B", "2 # no comment")]
    commands = ["./web --port 8080", "sh -c 'echo a: b'", "/srv/db"][: len(lines)]
    assert [each.command.text for each in spec.daemons] == commands
    assert tuple(each.origin.line for each in spec.daemons) == lines
    for daemon in spec.daemons[2:]:
        assert (daemon.name, daemon.stop_timeout, daemon.ns_pid) == ("db", 30 * 10**9, True)


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("--yaml", "uwsgi:\n  chdir: /a\n"),
        ("--js", '{"uwsgi": {"chdir": "/a"}}'),
        ("-x", "<uwsgi><chdir>/a</chdir></uwsgi>"),
    ],
)
def test_format_option_overrides_the_file_extension(option, text):
    if option == "--yaml":
        pytest.importorskip("yaml")
    assert load(text, "settings", option, "settings").chdir == "/a"


def test_selected_section_is_read():
    text = '{"uwsgi": {"chdir": "/a"}, "b": {"chdir": "/b"}}'
    assert load(text, "x.json", "x.json:b").chdir == "/b"
    xml = (
        "<all><uwsgi id='a'><chdir>/a</chdir></uwsgi><uwsgi id='b'><chdir>/b</chdir></uwsgi></all>"
    )
    assert load(xml, "x.xml").chdir == "/a"
    assert load(xml, "x.xml", "x.xml:b").chdir == "/b"


def test_duplicate_json_key_is_repeated():
    text = '{"uwsgi": {"attach-daemon": "a", "attach-daemon": "b"}}'
    assert [each.name for each in load(text, "x.json").daemons] == ["a", "b"]


@pytest.mark.parametrize(
    ("name", "text", "line", "reason"),
    [
        ("x.yaml", "uwsgi:\n  env: J\udcfcrgen\n", 2, "invalid UTF-8"),
        ("x.json", '{"uwsgi":\n{"env": "A=\\ud800"}}', 2, "invalid JSON: unpaired"),
        ("x.yaml", "uwsgi:\n  a = b\n  c: d\n", 3, "invalid YAML: mapping values are not allowed"),
        ("x.yaml", "uwsgi:\n  a:\n    b: c\n", 3, "a must be a string or a list of strings"),
        ("x.yaml", "uwsgi:\n  a: |\n    b: c\n  d: %(e)\n", 4, "invalid YAML: found character"),
        ("x.json", '{"uwsgi": {\n"a": 1,\n"b"}}', 3, "invalid JSON: "),
        ("x.json", '{"uwsgi": {"a": {"b": 1}}}', 1, "a must be a string or a list of strings"),
        ("x.json", '{"uwsgi": {}}\n}', 1, "invalid JSON: extra data"),
        ("x.json", "[" * 100_000, 1, "nesting is too deep"),
        ("x.xml", "<uwsgi>\n<a>b</uwsgi>", 2, "invalid XML: mismatched tag"),
        ("x.xml", '<?xml version="1.0" encoding="unknown"?><uwsgi/>', 1, "invalid XML"),
        ("x.xml", '<?xml version="1.0" encoding="shift_jis"?><uwsgi/>', 1, "invalid XML"),
        ("x.xml", "<uwsgi><a>\n<b/></a></uwsgi>", 2, "a must contain only text"),
        (
            "x.xml",
            '<!DOCTYPE x [<!ENTITY a "b">]><uwsgi><chdir>&a;</chdir></uwsgi>',
            1,
            "unsupported XML entity declaration a",
        ),
        (
            "x.xml",
            '<!DOCTYPE x [\n<!ENTITY a SYSTEM "file:///etc/passwd">]><uwsgi><b>&a;</b></uwsgi>',
            2,
            "unsupported XML entity declaration a",
        ),
    ],
)
def test_invalid_text_is_refused_at_its_line(name, text, line, reason):
    if name.endswith("yaml"):
        pytest.importorskip("yaml")
    with pytest.raises(ConfigError) as caught:
        load(text, name)
    (problem,) = [each for each in caught.value.problems if each.is_error]
    assert (problem.origin.file, problem.origin.line) == (name, line)
    assert problem.reason.startswith(reason)


def test_yaml_that_only_uwsgi_reads():
    """uWSGI parses YAML line by line unless it was built with libyaml, as on Debian."""
    text = (
        "uwsgi:\n\tbase: /srv\n\tchdir: %(base)  # here\n\tenv: A=it's: b\n\tfor: one two\n"
        "\t\tattach-daemon: %(base)/%(_) -x '#'\n\tendfor:\n\tattach-daemon:\n\t- %(base)/three\n"
        "daemon:four:\n  command: %(base)/four\n"
    )
    spec = load(text, "a.yaml")
    assert spec.chdir == "/srv"
    assert [(each.name, each.value) for each in spec.env] == [("A", "it's: b")]
    commands = [each.command.text for each in spec.daemons]
    assert commands == ["/srv/one -x '#'", "/srv/two -x '#'", "/srv/three", "/srv/four"]
    assert spec.daemons[0].origin.line == 6


def test_yaml_key_without_a_value_is_ignored_as_in_uwsgi():
    text = 'uwsgi:\n  attach-daemon: x\n  logto:\n  for: a b\n  env: "%(_)=1"\n  endfor:\n'
    spec = load(text, "a.yaml")
    assert (spec.logto, len(spec.env)) == (None, 2)
    (notice,) = spec.notices
    assert (notice.origin.line, notice.origin.key) == (3, "logto")


@pytest.fixture(params=["libyaml", "pure", "fallback"])
def yaml_head(request, monkeypatch):
    """The first line of a file that selects a parser. libyaml leaves `{a:}` to the pure one."""
    if request.param == "pure":
        monkeypatch.delattr("yaml.CSafeLoader", raising=False)
    return "other: {a:}\n" if request.param == "fallback" else "other: {a: }\n"


def find_yaml_error(text):
    with pytest.raises(ConfigError) as caught:
        load(text, "x.yaml")
    (problem,) = caught.value.problems
    return problem


@pytest.mark.parametrize(
    "text",
    ["other: {a:, b: [c:]}\n", "other: |\n  \ta\n", "%OWN a\n---\n", "%YAML 1.3\n---\n"],
)
def test_valid_yaml_that_libyaml_refuses_is_read(text):
    key, value = formats.compose_yaml(f"{text}last: one\n").value[-1]
    assert (key.value, value.value) == ("last", "one")


@pytest.mark.parametrize("value", ["/a", "%(base)"], ids=["standard", "uwsgi"])
def test_yaml_comment_after_a_tab_is_no_part_of_the_value(yaml_head, value):
    text = f"{yaml_head}uwsgi:\n  base: /a\n  chdir: {value}\t# not /b\n"
    assert load(text, "x.yaml").chdir == "/a"


@pytest.mark.parametrize("escape", [r"\ud800", r"\udc80", r"\U00110000", r"\UFFFFFFFF", r"\xZZ"])
def test_impossible_yaml_escape_is_refused_at_its_line(yaml_head, escape):
    problem = find_yaml_error(f'{yaml_head}uwsgi:\n  env: "A=b\n    {escape}\n    c"\n')
    assert problem.origin.line == 4
    assert problem.reason.startswith("invalid YAML")


def test_possible_yaml_escapes_are_decoded(yaml_head):
    spec = load(yaml_head + 'uwsgi:\n  chdir: "/\\xe9 \\u20ac\\U0010FFFF"\n', "x.yaml")
    assert spec.chdir == "/\xe9 \u20ac\U0010ffff"


@pytest.mark.parametrize(
    ("text", "line", "reason"),
    [
        ("a: " + "[" * 200 + "]" * 200, 2, "nesting is too deep"),
        ("a:\n" + "- " * 100_000, 3, "nesting is too deep"),
        ("a: [" + "b, " * 300 + "]", 2, "too many YAML nodes"),
        ("a: &a {" + "b: c, " * 20 + "}" + "\nd: *a" * 20, 0, "aliases expand to too many"),
    ],
    ids=["brackets", "dashes", "size", "aliases"],
)
def test_yaml_limits_hold_for_each_parser(yaml_head, monkeypatch, text, line, reason):
    monkeypatch.setattr(formats, "_MAX_YAML_NODES", 300)
    problem = find_yaml_error(yaml_head + text)
    assert problem.origin.line == line
    assert problem.reason.startswith(reason)


def test_yaml_at_the_depth_limit_is_read(yaml_head):
    assert formats.compose_yaml(f"{yaml_head}a:\n{'- ' * 199}b")


def test_yaml_aliases_do_not_grow(yaml_head):
    rows = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    rows += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 30)]
    rows += ["uwsgi:", "  attach-daemon: *a29"]
    with pytest.raises(ConfigError) as caught:
        load(yaml_head + "\n".join(rows), "x.yaml")
    assert "must be a string or a list" in str(caught.value.problems)


def test_yaml_without_pyyaml_gives_one_error(monkeypatch):
    monkeypatch.setitem(__import__("sys").modules, "yaml", None)
    with pytest.raises(ConfigError) as caught:
        load("uwsgi:\n", "x.yaml")
    (problem,) = caught.value.problems
    assert problem.reason == "YAML needs PyYAML, which is not installed"
    assert "lowsuper[yaml]" in problem.advice


def test_compose_file_is_detected():
    pytest.importorskip("yaml")
    text = "services:\n  web:\n    image: x\n    command: run\n"
    with pytest.raises(ConfigError) as caught:
        FakeEnvironment({f"{CWD}/docker-compose.yml": text}).load("docker-compose.yml")
    assert "configuration file for docker compose" in str(caught.value.problems)


def test_ini_file_may_include_another_format():
    files = {f"{CWD}/b.json": '{"uwsgi": {"chdir": "/b", "c": "%(a)"}}'}
    assert not problems_of("[uwsgi]\na = 1\ninclude = b.json\numask = %(c)\n", files)


def test_extension_selects_the_format():
    assert text.find_format("/a.b/c.yml") == text.YAML
    assert text.find_format("/a.yml/c") == text.INI


@pytest.mark.parametrize("valid", ["a:\tb", "a: {data:}"])
def test_yaml_error_is_not_blamed_on_a_line_that_only_one_parser_accepts(valid):
    if not pytest.importorskip("yaml").__with_libyaml__:
        pytest.skip("needs: libyaml")
    with pytest.raises(formats.FormatError) as caught:
        formats.compose_yaml(f"{valid}\nc: d\ne: ]\n")
    assert caught.value.line == 3
