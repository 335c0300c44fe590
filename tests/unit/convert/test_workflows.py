"""`convert --tests` for a GitHub workflow: jobs, expressions, options and variables."""

from __future__ import annotations

import re

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.convert.compose.docker_options import split_options
from lowsuper.convert.compose.expressions import EXPRESSION, Translator, UnknownExpressionError
from lowsuper.convert.model import ConvertError
from tests.support.pure.convert_suites import convert_suite, naming

SERVICES = "services: {db: {image: x, ports: ['81:80', 82]}}"


@pytest.fixture
def convert(tmp_path):
    def run(*lines, top=""):
        job = "".join(f"    {line}\n" for line in lines)
        return convert_suite(tmp_path / "ci.yml", f"on: push\n{top}\njobs:\n  test:\n{job}")

    return run


def test_job_is_required_only_among_several_with_services(tmp_path):
    path = tmp_path / "ci.yml"
    text = "jobs:\n  lint: {steps: []}\n  one: {services: {a: x}}\n"
    assert "a" in convert_suite(path, text).load().daemons
    text += "  two: {services: {b: x}}\n"
    assert "b" in convert_suite(path, text, ":two").load().daemons
    for job in ("", ":lint"):
        with pytest.raises(ConvertError, match="one, two"):
            convert_suite(path, text, job)
    with pytest.raises(ConvertError, match="--tests"):
        convert_with_losses(str(path))


def test_variables_of_the_workflow_and_the_job_reach_the_tests(convert):
    text = "a $HOME ${B:-c} # 100% 'x' ; y"
    result = convert(
        SERVICES,
        f'env: {{JOB: own, TEXT: "{text}", FLAG: True, EMPTY: , URL: "//localhost:81"}}',
        top="env: {JOB: outer, OUTER: 1.10}",
    )
    assert result.load(B="set").run_env == {
        "JOB": "own",
        "OUTER": "1.10",
        "TEXT": text,
        "FLAG": "true",
        "EMPTY": "",
        "URL": "//localhost:81",
    }
    assert not result.losses


def test_variables_of_a_step_are_commented_out_and_a_loss(convert):
    ports = "${{ job.services.db.ports[80] }} ${{ job.services.db.ports['82'] }}"
    result = convert(SERVICES, f'steps: [{{run: a, env: {{PORTS: "{ports}", LINES: "a\\nb"}}}}]')
    assert not result.load().run_env
    assert naming(result.losses, "PORTS")
    loaded = result.load(result.text.replace(";run-env", "run-env"))
    [free] = {each.host_port for each in loaded.daemons["net-default"].publish} - {81}
    assert loaded.run_env == {"PORTS": f"81 {free}", "LINES": "a b"}


def test_matrix_value_is_a_variable_with_the_first_job_as_default(convert):
    result = convert(
        "strategy: {matrix: {pg-version: [13, 16], exclude: [{pg-version: 13}]}}",
        "env: {VERSION: '${{ matrix.pg-version }}'}",
        "services:",
        "  db: {image: 'postgres:${{ env.VERSION }}', env: {V: '${{matrix.pg-version}}'}}",
    )
    for environ, version in (({}, "16"), ({"MATRIX_PG_VERSION": "17"}, "17")):
        loaded = result.load(**environ)
        assert loaded.daemons["db"].image.endswith(f"/postgres:{version}")
        assert loaded.run_env == {"VERSION": version}
    assert result.lines("db", "env_expand") == ["V=${MATRIX_PG_VERSION:-16}"]
    assert not result.lines("db", "expand_file")
    assert naming(result.notes, "MATRIX_PG_VERSION")
    assert not result.losses


@pytest.mark.parametrize(
    ("matrix", "expression", "template"),
    [
        ({"db": [{"tag": "1"}]}, "matrix.DB['tag']", "${MATRIX_DB_TAG:-1}"),
        ({"db": [["a", "b"]]}, "matrix.db[1]", "${MATRIX_DB_1:-b}"),
        ({"include": [{"a": "1"}, {"a": "2"}]}, "matrix.a", "${MATRIX_A:-1}"),
        (
            {"a": ["1", "2"], "include": [{"a": "2", "b": "no"}, {"a": "1", "b": "yes"}]},
            "matrix.b",
            "${MATRIX_B:-yes}",
        ),
        ({"a": ["1"]}, "matrix.absent", "${MATRIX_ABSENT:-}"),
        ({"a": ["two $words"]}, "matrix.a", "two $$words"),
        ({"a": ["${{ secrets.A }}"]}, "matrix.a", None),
        ({"a": "${{ fromJSON(vars.A) }}"}, "matrix.a.b", None),
        ("${{ fromJSON(vars.A) }}", "matrix.a", None),
        ({"a": ["1"]}, "matrix.a || '}}'", None),
        ({"a": ["1"]}, "matrix.a '", None),
        (None, "env.LOOP", None),
        (None, "env.ABSENT", None),
        (None, "job.services.db.ports[1]", None),
    ],
)
def test_expression(matrix, expression, template):
    translator = Translator(matrix, {"LOOP": "${{ env.LOOP }}"})
    text = "${{ " + expression + " }}"
    if template is None:
        with pytest.raises(UnknownExpressionError):
            translator.translate(text)
    else:
        assert translator.translate(text) == template


@pytest.mark.parametrize(
    ("value", "text", "is_noted"),
    [("8.0", "8.0", True), ("'8.0'", "8.0", False), ("5.7", "5.7", False), ("True", "true", False)],
)
def test_unquoted_value_is_as_on_github_or_noted(convert, value, text, is_noted):
    result = convert(
        f"strategy: {{matrix: {{v: [{value}], unused: [3.10]}}}}",
        f"env: {{OWN: {value}, COPY: 'x${{{{ env.OWN }}}}'}}",
        "services: {db: {image: 'x:${{ matrix.v }}'}}",
    )
    loaded = result.load()
    assert loaded.daemons["db"].image.endswith(f"/x:{text}")
    assert loaded.run_env == {"OWN": text, "COPY": f"x{text}"}
    notes = naming(result.notes, "unquoted")
    assert [bool(naming(notes, x)) for x in ("db.image", "OWN", "COPY")] == [is_noted] * 3
    assert not result.losses


def test_image_may_name_its_transport_and_platform(convert):
    result = convert("services: {db: {image: 'docker://redis:7', options: --platform linux}}")
    assert result.load().daemons["db"].image == "docker://docker.io/library/redis:7"
    assert not result.losses


def test_secret_is_a_loss_and_never_a_variable(convert):
    result = convert(
        "env: {ONE: '${{ secrets.ONE }}', KEPT: 1}",
        "services:",
        "  db:",
        "    image: x",
        "    env: {TWO: 'a${{ secrets.TWO }}'}",
        "    options: -e X=${{ secrets.THREE }} --user 5",
        "    volumes: ['${{ secrets.FOUR }}:/a']",
        "  other: {image: x, command: 'run ${{ secrets.FIVE }}'}",
    )
    for name in ("ONE", "TWO", "THREE", "FOUR", "FIVE"):
        assert naming(result.losses, f"secrets.{name}")
        assert not re.search(f"(?m)^[^;\n]*{name}", result.text)
    loaded = result.load()
    assert (loaded.run_env, loaded.daemons["db"].user) == ({"KEPT": "1"}, "5")
    assert "other" not in loaded.daemons


def test_options_and_command_are_converted(convert):
    result = convert(
        "strategy: {matrix: {more: ['--hostname h -e B=2'], none: ['']}}",
        "services:",
        "  db:",
        "    image: x",
        "    entrypoint: /bin/my server",
        '    command: --a "b c" $D',
        "    env: {A: own}",
        "    options: >-",
        '      --health-cmd="check \\"$A\\"" --health-interval 1s --health-timeout=2s',
        "      --health-retries 5 -e A=1 ${{ matrix.more }} ${{ matrix.none }} -p81:80",
        "      --mount type=tmpfs,destination=/m,tmpfs-size=1 --tmpfs /t --ulimit core=0",
    )
    daemon = result.load().daemons["db"]
    assert daemon.command.argv == ("/bin/my server", "--a", "b c", "$D")
    assert result.lines("db", "ready") == ["exec:sh -c 'check \"$A\"'"]
    assert result.lines("db", "start_timeout") == ["75s"]
    assert result.lines("db", "env") == ["A=own", "B=2"]
    assert (daemon.hostname, result.lines("db", "publish")) == ("h", ["81:80"])
    assert [each.split(":")[1] for each in result.lines("db", "mounts")] == ["/m", "/t"]
    assert result.lines("db", "rlimit_core") == ["0:0"]
    assert not result.losses


def test_flags_take_no_value_and_another_word_ends_the_options():
    assert list(split_options(["-it", "--rm", "--cpus", "-1", "image", "--user", "a"])) == [
        ("interactive", "true"),
        ("tty", "true"),
        ("rm", "true"),
        ("cpus", "-1"),
        ("", "image"),
    ]


@pytest.mark.parametrize(
    ("lines", "word"),
    [
        (["services: {db: {image: x, options: --privileged}}"], "--privileged"),
        (["services: {db: {image: x, options: other server}}"], "options"),
        (["services: {db: {image: x, credentials: {username: a}}}"], "credentials"),
        (["services: {db: {image: x, unknown: 1}}"], "unknown"),
        ([SERVICES, "container: python"], "container"),
        ([SERVICES, "env: ${{ fromJSON(vars.A) }}"], "env"),
        ([SERVICES, "steps: [{run: echo A=1 >>$GITHUB_ENV}]"], "GITHUB_ENV"),
    ],
)
def test_what_is_left_out_is_a_loss(convert, lines, word):
    [loss] = convert(*lines).losses
    assert word in loss


@pytest.mark.parametrize(
    "lines",
    [
        [f"  B: '{'${{ env.A }}' * 3}'"],
        [f"  B{number}: ${{{{ env.A }}}}" for number in range(90)],
    ],
    ids=["one value", "all values"],
)
def test_expressions_are_held_to_the_size_limits(convert, lines):
    with pytest.raises(ConvertError, match=r"exceeds|larger than"):
        convert(SERVICES, "env:", f"  A: {'a' * 50_000}$", *lines)


def test_unclosed_expression_does_not_extend_over_the_next_one():
    assert EXPRESSION.findall("${{ a ${{ b '$' }}") == [" b '$' "]


@pytest.mark.parametrize(("options", "is_noted"), [("", True), ("--health-cmd true", False)])
def test_health_check_of_the_image_is_said_to_be_ignored(convert, options, is_noted):
    result = convert(f"services: {{db: {{image: x, ports: [82], options: '{options}'}}}}")
    assert bool(naming(result.notes, "HEALTHCHECK")) == is_noted
