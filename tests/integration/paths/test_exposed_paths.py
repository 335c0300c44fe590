"""The walk that opens a path keeps it in a directory that root in a container can modify."""

from __future__ import annotations

import os
from errno import ENOENT, ENOTDIR
from pathlib import Path

import pytest

from lowsuper.core.base.errors import KernelError
from lowsuper.core.spec.values import Endpoint
from lowsuper.linux.listener import Listener
from lowsuper.linux.native import reap
from lowsuper.linux.paths import pathpolicy, safepath
from lowsuper.linux.paths.pathpolicy import PathRefusedError, ResolvedPath
from lowsuper.process import spawn
from lowsuper.process.plan import EXEC, LOG_FD, NAMESPACES, FdSource, SpawnMount, SpawnPlan
from tests.support.masters import needs_root

pytestmark = needs_root

USES = ("read", "write", "modify", "own", "entry", "replace", "create", "input", "rotated-log")


class Layout:
    """The exposed directory `out`, and the directory `private`, which must stay unchanged."""

    def __init__(self, path: Path):
        self.path, self.out, self.private = path, path / "out", path / "private"
        for directory in (self.out / "d", self.private):
            directory.mkdir(parents=True)
            (directory / "file").write_text(directory.name)
        self.exposed = pathpolicy.pack_exposed([str(self.out), str(path / "missing")])

    def redirect(self, target: object = None) -> None:
        (self.out / "d").rename(self.out / "old")
        (self.out / "d").symlink_to(str(target or self.private))

    def resolve(self, path: str, use="read", **keywords) -> ResolvedPath:
        return ResolvedPath(f"{self.path}/{path}", use, exposed=self.exposed, **keywords)

    def guard(self) -> None:
        pathpolicy.guard(lambda _: self.exposed)


@pytest.fixture
def layout(tmp_path):
    layout = Layout(tmp_path)
    yield layout
    pathpolicy.guard(None)
    assert {each.name: each.read_text() for each in layout.private.iterdir()} == {"file": "private"}


@pytest.mark.parametrize("target", ["{}/private", "../private", "old/../../private", "{}/alias"])
def test_link_does_not_lead_out(layout, target):
    (layout.path / "alias").symlink_to("private")
    (layout.path / "current").symlink_to("out/d")
    layout.redirect(target.format(layout.path))
    for path in ("out/d/file", "out/d/new", "out/d/new/new", "out/d/file/new", "current/file"):
        for use in USES:
            with pytest.raises(PathRefusedError, match=f"{layout.out},"):
                layout.resolve(path, use, parents=True)
            left = pathpolicy.find_left(f"{layout.path}/{path}", use, layout.exposed)
            assert left == str(layout.out)


def test_link_does_not_lead_to_the_parent(layout):
    layout.redirect("..")
    with pytest.raises(PathRefusedError):
        layout.resolve("out/d")
    with pytest.raises(PathRefusedError):
        layout.resolve("out/d/out", "entry")


def test_link_does_not_lead_to_an_open_file(layout):
    with (layout.private / "file").open() as file:
        layout.redirect(f"/proc/self/fd/{file.fileno()}")
        with pytest.raises(PathRefusedError):
            layout.resolve("out/d")


def test_link_stays_in_the_innermost_directory(layout):
    layout.exposed = pathpolicy.pack_exposed([str(layout.path), str(layout.out)])
    layout.redirect()
    with pytest.raises(PathRefusedError):
        layout.resolve("out/d/file")


def test_relative_path_that_starts_inside(layout, monkeypatch):
    (layout.out / "d/link").symlink_to(layout.private)
    monkeypatch.chdir(layout.out / "d")
    with pytest.raises(PathRefusedError):
        ResolvedPath("link/file", "read", exposed=layout.exposed)


@pytest.mark.parametrize("target", ["old", "{}/out/old", "../out/old", "{}/current/old"])
def test_links_that_stay_inside_are_followed(layout, target):
    (layout.path / "current").symlink_to("out")
    (layout.out / "top").symlink_to(layout.out)
    layout.redirect(target.format(layout.path))
    for path in ("out/d/file", "current/d/file", "out/top/d/file", "out/top", "out/../private"):
        with layout.resolve(path) as file:
            assert os.path.samestat(os.fstat(file.fd), (layout.path / path).stat())
    for path, errno in (("out/d/new/new", ENOENT), ("out/d/file/new", ENOTDIR)):
        with pytest.raises(OSError, match=os.strerror(errno)):
            layout.resolve(path)
    with layout.resolve("out/d/new/new", "create", parents=True):
        assert (layout.out / "old/new").is_dir()


def test_resolved_path_is_not_used_by_name(layout):
    with layout.resolve("out/d/file") as file:
        layout.redirect()
        assert Path(file.path).read_text() == "d"
    with layout.resolve("out") as directory:
        assert directory.path == str(layout.out)  # a container cannot replace its own mount


def test_guard_applies_to_every_way_of_opening(layout):
    layout.guard()
    layout.redirect()
    path = f"{layout.out}/d/new"
    for attempt in (
        lambda: pathpolicy.open_path(path, "write", os.O_WRONLY | os.O_CREAT),
        lambda: pathpolicy.open_log(path, "log", 0),
        lambda: pathpolicy.open_parent(path, "entry"),
    ):
        with pytest.raises(PathRefusedError):
            attempt()


def redirect_after(layout, monkeypatch, owner, name):
    original = getattr(owner, name)

    def call(*arguments, **keywords):
        result = original(*arguments, **keywords)
        layout.redirect()
        return result

    monkeypatch.setattr(owner, name, call)


def listen(path: Path) -> Listener:
    return Listener("listen", Endpoint(str(path), "unix", str(path), 0), None, (-1, -1))


def test_socket_is_refused_after_its_directory_was_trusted(layout, monkeypatch):
    layout.guard()
    redirect_after(layout, monkeypatch, safepath, "open_trusted")
    with pytest.raises(KernelError, match="a link leads out"):
        listen(layout.out / "d/socket")


def test_socket_is_bound_in_the_directory_that_was_opened(layout, monkeypatch):
    layout.guard()
    redirect_after(layout, monkeypatch, pathpolicy, "open_parent")
    listener = listen(layout.out / "d/socket")
    assert (layout.out / "old/socket").is_socket()
    listener.close()


@pytest.mark.parametrize("step", ["log", "sources"])
@pytest.mark.parametrize("target", ["old", "../private"])
def test_helper_enforces_the_rule_after_the_plan_is_packed(layout, step, target):
    plan = SpawnPlan(
        name="app",
        role=EXEC,
        programs=(b"/bin/true",),
        argv=(b"true",),
        envp=(),
        fds=(),
        exposed=layout.exposed,
    )
    if step == "log":
        plan = plan.replace(log=bytes(layout.out / "d/new"), fds=(FdSource(1, LOG_FD),))
    else:
        (layout.path / "target").mkdir()
        bind = SpawnMount(bytes(layout.out / "d"), bytes(layout.path / "target"))
        plan = plan.replace(namespaces=NAMESPACES["mount"], mounts=(bind,))
    packed = spawn.pack(plan)
    layout.redirect(target)
    spawner = spawn.Spawner()
    child = spawner.spawn(plan, packed=packed)
    try:
        assert spawn.wait_readable(child.pidfd, 60_000)
        reap(child.pidfd)
        outcome = spawn.read_outcome(child.error_fd)
    finally:
        os.close(child.pidfd)
        os.close(child.error_fd)
        spawner.close()
    if target == "old":
        assert outcome == spawn.EXEC_OK
    else:
        assert f"{layout.out}," in outcome.refusal
