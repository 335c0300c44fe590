"""Combinations of settings keep the meaning that their source program gives them."""

from __future__ import annotations

import os
import subprocess

import pytest

from lowsuper.convert.command import convert_with_losses
from lowsuper.convert.model import UNDETERMINED_USER
from tests.support.pure.config_world import load_text
from tests.support.pure.convert_inputs import omit_unpublished

SERVICE = "[Service]\nExecStart=/bin/a\n"
PROGRAM = "[program:a]\ncommand=a\n"
UWSGI = "[uwsgi]\nattach-daemon=a\n"


@pytest.fixture
def convert(tmp_path):
    """Return a function that writes files, and returns the text and lost keys of the first."""

    def run(files, **options):
        for name, content in files.items():
            (tmp_path / name).parent.mkdir(exist_ok=True)
            (tmp_path / name).write_text(content.replace("DIR", str(tmp_path)))
            (tmp_path / name).chmod(0o755)
        text, losses = convert_with_losses(str(tmp_path / next(iter(files))), **options)
        return text, [each.split(": ")[1].partition(" = ")[0] for each in omit_unpublished(losses)]

    return run


def values(text, key):
    return [line.partition(" = ")[2] for line in text.split("\n") if line.startswith(f"{key} = ")]


def compose(settings, override=None):
    files = {"compose.yaml": f"services: {{a: {{{settings}}}, b: {{image: b, command: b}}}}"}
    return files | ({"compose.override.yaml": f"services: {{a: {override}}}"} if override else {})


@pytest.mark.parametrize(
    ("settings", "mounts"),
    [
        ("PrivateTmp=yes\nReadWritePaths=/tmp /var/tmp/ /var", ["/var:/var"]),
        ("ProtectHome=yes\nReadOnlyPaths=/root\nReadWritePaths=/home/a\nBindPaths=/home/b", []),
        ("ProtectHome=read-only\nReadWritePaths=/home /home/a", ["/home/a:/home/a"]),
        ("PrivateDevices=yes\nReadWritePaths=/dev /dev/snd", []),
        ("ProtectSystem=full\nReadWritePaths=/etc /etc/a", ["/etc/a:/etc/a"]),
        ("ProtectSystem=strict\nProtectHome=yes\nReadWritePaths=/", []),
        ("ProtectSystem=strict", ["/home:/home", "/root:/root"]),
        ("BindPaths=/a:/b\nReadOnlyPaths=/b", ["/a:/b:ro"]),
        ("BindPaths=/a:/b\nReadOnlyPaths=/b/c", ["/a:/b", "/a/c:/b/c:ro"]),
        ("BindReadOnlyPaths=/a:/b\nReadWritePaths=/b", ["/a:/b:ro"]),
    ],
)
def test_access_paths_expose_only_what_systemd_exposes(convert, settings, mounts):
    text, losses = convert({"a.service": SERVICE + settings})
    assert values(text, "mounts") == mounts
    assert set(losses) <= {"PrivateTmp", "ProtectSystem"}


@pytest.mark.parametrize(
    ("files", "key"),
    [
        ({"a.service": SERVICE + "ReadOnlyPaths=/"}, "ReadOnlyPaths"),
        ({"a.service": SERVICE + "PrivateTmp=yes\nReadOnlyPaths=/tmp"}, "ReadOnlyPaths"),
        ({"a.service": SERVICE + "ReadWritePaths=-/dev/null"}, "ReadWritePaths"),
        ({"a.service": SERVICE + "ProtectHome=yes\nWorkingDirectory=-/root"}, "WorkingDirectory"),
        ({"a.service": SERVICE + "ExecStopPost=/bin/b $EXIT_CODE"}, "ExecStopPost"),
        ({"a.timer": "[Timer]\nOnUnitActiveSec=1h", "a.service": SERVICE}, "a.timer"),
        ({"a.conf": "[program:a]\ncommand=supervisorctl start b"}, "command"),
        ({"a.conf": "[program:a]\ncommand=a --detach"}, "command"),
        ({"a.conf": '[supervisord]\nenvironment=A="%(ENV_B)s",B=1\n' + PROGRAM}, "environment"),
        (
            {
                "conf.d/a.conf": PROGRAM,
                "supervisord.conf": "[supervisord]\nuser=app\n[include]\nfiles=conf.d/*.conf",
            },
            "user",
        ),
        ({"a.ini": UWSGI + "if-env=A\nhook-pre-app=exec:b\nendif="}, "hook-pre-app"),
        ({"a.ini": UWSGI + "if-plugin=python\nattach-daemon=b\nendif="}, "if-plugin"),
        ({"a.ini": UWSGI + "master-as-root=true"}, "master-as-root"),
        ({"a.ini": UWSGI + "chdir2=/srv"}, "chdir2"),
        ({"a.ini": UWSGI + "env=A=%i"}, "env"),
    ],
)
def test_difference_is_reported(convert, files, key):
    assert set(convert(files)[1]) - {"PrivateTmp"} == {key}


@pytest.mark.parametrize(
    ("files", "key", "expected"),
    [
        ({"a.service": SERVICE + "PIDFile=a.pid"}, "env", "PIDFILE=/run/a.pid"),
        (
            {"a.service": SERVICE + "StateDirectory=a\nWorkingDirectory=-%S/a"},
            "chdir",
            "/var/lib/a",
        ),
        ({"a.conf": "[supervisord]\nenvironment=A='%%%%'\n" + PROGRAM}, "env", "A=%%"),
        ({"a.conf": "[supervisord]\nuser=app\nlogfile=/a\n" + PROGRAM}, "logto2", "/a"),
        ({"a.conf": PROGRAM + "stdout_logfile=%(ENV_OUTPUT)s"}, "log", "stdout"),
        ({"a.ini": UWSGI + "chdir=%d"}, "chdir", "DIR/"),
        ({"a.ini": UWSGI + "ini = %p:b\n[b]"}, "ini", ":b"),
    ],
)
def test_setting_keeps_its_value(convert, tmp_path, monkeypatch, files, key, expected):
    monkeypatch.setenv("OUTPUT", "/dev/stdout")
    text = convert(files)[0].replace("chdir=", "chdir = ")
    assert expected.replace("DIR", str(tmp_path)) in values(text, key)


def test_home_that_the_unit_hides_stays_read_only(convert):
    text, _ = convert({"a.service": SERVICE + "ProtectSystem=strict\nInaccessiblePaths=/home"})
    assert not values(text, "mounts")


def test_boolean_form_of_ipv6_only_opens_no_ipv4_socket(convert):
    socket = "[Socket]\nListenStream=[::]:80\nBindIPv6Only=yes\n"
    assert not values(convert({"a.socket": socket, "a.service": SERVICE})[0], "listen")
    text, _ = convert({"a.socket": socket + "ListenStream=0.0.0.0:80"})
    assert values(text, "listen") == ["[::]:80 a.socket"]


def test_placeholder_whose_use_is_removed_does_not_become_an_option(convert):
    text, _ = convert({"a.ini": UWSGI + "log=/var/log/a\nlogto=%(log)/uwsgi.log"})
    assert load_text(text).daemons[0].log == load_text(UWSGI).daemons[0].log


@pytest.mark.parametrize(
    "files", [{"Procfile": "web: ./s"}, {"a.ini": "[uwsgi]\nattach-daemon=./s"}]
)
def test_script_without_an_interpreter_line_runs(convert, tmp_path, files):
    [daemon] = load_text(convert(files | {"s": "exit 7\n"})[0]).daemons
    assert (
        subprocess.run(daemon.command.argv, cwd=tmp_path, check=False, timeout=60).returncode == 7
    )


@pytest.mark.parametrize(
    "files",
    [
        {
            "a.conf": "".join(
                f"[program:{x}]\ncommand=a\npriority={n}\n" for n, x in enumerate("bma")
            )
        },
        {
            "compose.yaml": "services: {b: {command: b}, m: {command: m, links: [b]},"
            " a: {command: a, depends_on: {m: {condition: service_completed_successfully}}}}"
        },
    ],
)
def test_stop_order_outlasts_a_migration(convert, files):
    assert "b" in load_text(convert(files)[0]).daemons[-1].after


@pytest.mark.parametrize(("target", "is_root"), [("prod", False), ("dev", True), ("", True)])
def test_user_comes_from_the_build_target_of_the_merged_files(convert, target, is_root):
    files = compose("build: app, command: a", f"{{build: {{target: '{target}'}}}}")
    files["app/Dockerfile"] = (
        "FROM x AS base\nUSER app\nFROM base AS prod\nFROM x AS dev\nUSER root"
    )
    assert values(convert(files)[0], "uid") == ([] if is_root else [UNDETERMINED_USER])


@pytest.mark.parametrize(
    "lines",
    [
        "USER app\nRUN python - <<'EOF'\nfrom os import path\nEOF",
        "USER app\nCOPY <<-A <<B /etc/\n\tA\nuser root\nB",
        "USER app\nRUN sqlite3 db 'SELECT 1 \\\n  # comment\n  FROM jobs'",
        "USER \\\n  app",
        "# comment \\\nUSER app",
        "RUN echo 'a << b'\nUSER app",
        "RUN <<EOF\nEOF\nRUN echo 'cat <<EOF' >a\nUSER app",
        'RUN echo "\\" <<EOF" >a\nUSER app\nRUN <<"EOF"\nfrom os import path\nEOF',
    ],
)
def test_only_instructions_of_a_dockerfile_decide_the_user(convert, lines):
    files = compose("build: app, command: a", "{}")
    files["app/Dockerfile"] = f"FROM x\n{lines}\n"
    assert values(convert(files)[0], "uid") == [UNDETERMINED_USER]


@pytest.mark.parametrize("user", ["app", "root"])
@pytest.mark.parametrize(
    "build", ["~/app", "'${HOME}/app'", "{context: app, dockerfile: '${NAME}'}", "'${NOT_SET}'"]
)
def test_dockerfile_is_found_through_variables(convert, tmp_path, monkeypatch, build, user):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("NAME", "Dockerfile")
    files = compose(f"build: {build}, command: a", "{}")
    files["app/Dockerfile"] = f"FROM x\nUSER {user}\n"
    is_root = user == "root" and "NOT_SET" not in build
    assert values(convert(files)[0], "uid") == ([] if is_root else [UNDETERMINED_USER])


def test_different_forms_of_a_key_are_merged(convert, tmp_path):
    files = compose(
        "image: a, extra_hosts: ['x:10.0.0.1'], volumes: ['./old:/d/'],"
        " depends_on: {b: {condition: service_healthy}}",
        "{extra_hosts: {y: 10.0.0.2}, volumes: ['./new:/d'], depends_on: [b]}",
    )
    text, _ = convert(files, images=True)
    assert {"10.0.0.1 x", "10.0.0.2 y"} <= {*values(text, "hosts")}
    assert (values(text, "mounts"), values(text, "requires")) == ([f"{tmp_path}/new:/d"], [])


def test_anonymous_volumes_get_different_directories(convert):
    text, _ = convert(compose("image: a, volumes: [/a/b, /a-b]"), images=True)
    assert len({each.split(os.pathsep)[0] for each in values(text, "mounts")}) == 2


def test_discarded_command_of_an_image_is_reported(convert):
    assert convert(compose("image: a, entrypoint: []"), images=True)[1] == ["entrypoint"]


@pytest.mark.parametrize("setting", ["container_name: a$N", "networks: {n: {aliases: [a$N]}}"])
def test_host_name_with_a_variable_is_resolved(convert, setting):
    text, _ = convert(compose(f"image: a, {setting}") | {".env": "N=pi"}, images=True)
    assert "api" in values(text, "hosts")[0].split()


def test_health_check_defaults(convert):
    check = "healthcheck: {test: 'which pg_isready', interval: 0s, retries: 0}"
    text, losses = convert(compose(f"image: a, restart: always, {check}"), images=True)
    assert (values(text, "health_every"), values(text, "health_fails")) == (["30s"], [])
    assert values(text, "ready") == values(text, "health")
    assert not losses


def test_waiting_for_a_completion_instead_of_a_start_is_reported(convert):
    services = "a: {command: a, depends_on: [m]}, m: {command: m}, b: {command: b, depends_on: "
    text = f"services: {{{services}{{m: {{condition: service_completed_successfully}}}}}}}}"
    assert convert({"compose.yaml": text})[1] == ["depends_on"]


@pytest.mark.parametrize(("value", "count"), [("dbdata", 1), ("/srv/db", 0)])
def test_variable_that_may_name_a_volume_is_reported(convert, monkeypatch, value, count):
    monkeypatch.setenv("STORAGE", value)
    _, losses = convert(compose("image: a, volumes: ['${STORAGE}:/data']"), images=True)
    assert losses == ["STORAGE", *["volumes"] * count]


def test_a_writable_root_needs_no_mount(convert):
    text, _ = convert({"a.service": SERVICE + "ProtectSystem=full\nReadWritePaths=/ /etc/a"})
    assert values(text, "mounts") == ["/etc/a:/etc/a"]


def test_a_refused_mount_is_a_loss(convert):
    assert convert({"a.service": SERVICE + "BindPaths=DIR:/"}, edition_2=True)[1] == ["mounts"]


@pytest.mark.parametrize(
    ("settings", "key", "kept"),
    [
        ("[Unit]\nConditionFileNotEmpty=/a\nConditionPathExists=", "pre_start", []),
        ("[Unit]\nAssertPathExists=/\nConditionPathExists=", "pre_start", ["+test -e /"]),
        ("BindPaths=/a\nBindReadOnlyPaths=\nBindPaths=/b", "mounts", ["/b:/b"]),
    ],
)
def test_an_empty_assignment_resets_the_sibling_keys(convert, settings, key, kept):
    assert values(convert({"a.service": SERVICE + settings})[0], key) == kept


@pytest.mark.parametrize(
    ("settings", "lost"),
    [
        ("ProtectClock=yes\nProtectClock=no\nSystemCallFilter=@aio\nSystemCallFilter=", []),
        ("ProtectClock=no\nProtectClock=yes", ["ProtectClock"]),
        ("[Unit]\nOnFailure=b.service\nOnFailure=", ["OnFailure"]),
    ],
)
def test_a_withdrawn_setting_is_no_loss(convert, settings, lost):
    assert convert({"a.service": SERVICE + settings})[1] == lost


def test_a_unit_may_only_have_a_stop_command(convert):
    text, _ = convert({"a.service": "[Service]\nRemainAfterExit=yes\nExecStop=/bin/b"})
    assert values(text, "stop_command") == ["/bin/b"]
    assert values(text, "ready") == ["fd:9"]


def test_a_missing_section_is_blamed_on_its_unit(convert):
    with pytest.raises(ValueError, match=r"a\.service:1: missing"):
        convert({"a.service": "[Unit]\nWants=b.timer", "b.timer": "[Timer]\nOnCalendar=daily"})


@pytest.mark.parametrize(("name", "is_emptied"), [("%p", False), ("%p/%i", True), ("%N", True)])
def test_an_instance_empties_only_its_own_directory(convert, name, is_emptied):
    text, _ = convert({"a@x.service": f"{SERVICE}RuntimeDirectory={name}"})
    assert bool(values(text, "post_stop")) == is_emptied


def test_a_single_tmpfs_is_merged(convert):
    text, _ = convert(compose("image: a, tmpfs: /one", "{tmpfs: [/two]}"), tests=True)
    assert [each.rpartition(":")[2] for each in values(text, "mounts")] == ['/one"', '/two"']


def test_an_extended_service_has_its_own_env_file(convert):
    files = {
        "compose.yaml": "services: {a: {extends: {file: s/b.yml, service: b}}}",
        "s/b.yml": "services: {b: {image: postgres, env_file: e}}",
        "s/e": "PGDATA=/pg",
    }
    [mount] = values(convert(files, tests=True)[0], "mounts")
    assert ":/pg" in mount


def test_an_include_skips_what_is_no_file(convert, tmp_path):
    (tmp_path / "c" / "old").mkdir(parents=True)
    (tmp_path / "c" / "gone.conf").symlink_to("nowhere")
    text, _ = convert({"s.conf": "[include]\nfiles=c/*", "c/a.conf": PROGRAM})
    assert values(text, "command") == ["a"]


def test_a_later_secret_replaces_the_one_with_its_target(convert):
    pytest.importorskip("yaml")
    service = "{image: a, secrets: [old, {source: new, target: /run/secrets/old}]}"
    files = "{old: {file: /absent}, new: {file: /new}}"
    text, _ = convert({"a.yml": f"services: {{a: {service}}}\nsecrets: {files}"}, images=True)
    assert values(text, "mounts") == ["/new:/run/secrets/old:ro"]


@pytest.mark.parametrize(
    "setting",
    [
        'depends_on: ["${A_NAME:-db}"]',
        'links: ["${A_NAME:-db}:alias"]',
        'network_mode: "service:${A_NAME:-db}"',
    ],
)
def test_a_variable_can_name_a_dependency(convert, setting):
    pytest.importorskip("yaml")
    services = f"services: {{db: {{image: a}}, a: {{image: a, {setting}}}}}"
    assert values(convert({"a.yml": services}, images=True)[0], "after") == ["db"]


@pytest.mark.parametrize(
    "setting", ["NoNewPrivileges=yes", "ProtectClock=yes", "UMask=0077", "Restart=on-failure"]
)
def test_an_empty_value_that_systemd_ignores_changes_nothing(convert, setting):
    key = setting.partition("=")[0]
    expected = convert({"a.service": f"{SERVICE}{setting}"})
    assert convert({"a.service": f"{SERVICE}{setting}\n{key}="}) == expected
