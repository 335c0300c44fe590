"""The links of an image neither hide a mount nor cost a volume its data."""

from __future__ import annotations

import random
import tarfile

import pytest

from tests.support.hosts.image_host import CACHE, LAYOUTS, Host, in_both_layouts
from tests.support.masters import needs_root

pytestmark = needs_root

DAEMON = LAYOUTS["daemon"]
DIRECTORIES = ("/a", "/a/b", "/a/b/c", "/d", "/d/e", "/f")
SEEDS = range(4)


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        yield shell


def link(target):
    return {"type": tarfile.SYMTYPE, "linkname": target}


def add_mounts(layout, mounts):
    if layout == DAEMON:
        return layout + "".join(f"mounts = {each}\n" for each in mounts)
    return "".join(f"namespace-keep-mount = {each}\n" for each in mounts) + layout


@in_both_layouts
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_each_mount_shows_its_source_and_each_volume_keeps_a_file(host, layout, seed):
    chance = random.Random(seed)
    names = ("/one", "/two", "/x/three", "/x/y/four")
    links = {name: chance.choice(DIRECTORIES) for name in names}
    paths = [*DIRECTORIES, *links]
    volumes = chance.sample(paths, 3)
    # One mount in each tree, because a mount inside another needs a directory in that source.
    by_tree = {links.get(each, each)[:2]: each for each in chance.sample(paths, 3)}
    targets = list(by_tree.values())
    sources = [f"/run/source-{number}" for number in range(len(targets))]
    for number, source in enumerate(sources):
        host.output(f"mkdir -p {source}/{{b/c,c,e}}; echo {number} >{source}/name")
    reads = [f"cat {each}/name" for each in targets]
    reads += (f"echo >>{x}/runs-{n}; wc -l <{x}/runs-{n}" for n, x in enumerate(volumes))
    files = {each: {} for each in (*DIRECTORIES, "/x", "/x/y")}
    files |= {name: link(target) for name, target in links.items()}
    command = ["sh", "-c", f"({'; '.join(reads)}) >/out/result"]
    host.build_cached(files=files, Cmd=command, Volumes={each: {} for each in volumes})
    text = add_mounts(layout, map("{}:{}".format, sources, targets, strict=True))
    host.run_once(text)
    expected = [*map(str, range(len(targets))), "2", "2", "2"]
    assert host.run_once(text).split() == expected, (links, volumes, targets)


def test_files_of_the_image_under_a_linked_mount_are_no_hidden_data(host):
    files = {"/var": {}, "/var/app": {}, "/var/app/db": {}, "/var/app/db/seed": ""}
    files["/data"] = link("/var/app/db")
    command = ["sh", "-c", "ls /data >/out/result"]
    host.build_cached(files=files, Cmd=command, Volumes={"/var/app": {}})
    host.output("mkdir /run/data; touch /run/data/own")
    text = add_mounts(DAEMON, ["/run/data:/data"])
    assert [host.run_once(text), host.run_once(text)] == ["own", "own"]


def test_mount_follows_a_link_that_the_daemon_has_switched(host):
    files = {"/data": {}, "/data/one": {}, "/data/two": {}, "/data/current": link("one")}
    command = ["sh", "-c", "cat /data/current/shared/name >/out/result"]
    host.build_cached(files=files, Cmd=command, Volumes={"/data": {}})
    host.output("mkdir /run/shared; echo shared >/run/shared/name")
    text = add_mounts(DAEMON, ["/run/shared:/data/current/shared"])
    assert host.run_once(text) == "shared"
    host.output(f"ln -sfn two $(echo {CACHE}/volumes/*/app/data/current)")
    assert host.run_once(text) == "shared"


@in_both_layouts
def test_working_directory_is_created_in_the_volume_but_not_behind_its_links(host, layout):
    files = {"/data": {}, "/srv": {}, "/srv/work": {}}
    command = ["sh", "-c", "pwd -P >/out/result"]
    host.build_cached(files=files, Cmd=command, Volumes={"/data": {}})

    def enter(path):
        option = f"chdir = {path}\n"
        return host.run_once(layout + option if layout == DAEMON else option + layout)

    assert enter("/data/new") == "/data/new"
    (volume,) = host.output(f"find {CACHE}/volumes -name data").split()
    host.output(f"ln -s /srv {volume}/current")
    assert enter("/data/current/work") == "/srv/work"
    assert host.output(f"ls {volume}").split() == ["current", "new"]


def test_working_directory_in_a_mount_is_not_created_under_it(host):
    host.build_cached(Cmd=["sh", "-c", "pwd >/out/result"], Volumes={"/data": {}})
    host.output("mkdir -p /run/shared/work")
    text = add_mounts(DAEMON, ["/run/shared:/data/shared"])
    assert host.run_once(f"{text}chdir = /data/shared/work") == "/data/shared/work"
    assert host.output(f"find {CACHE}/volumes -name work") == ""
