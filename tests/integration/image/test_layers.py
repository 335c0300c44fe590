"""Images share the downloads and the files of their common layers, and remain independent."""

from __future__ import annotations

import json
import random
import re
import tarfile

import pytest

from tests.support.hosts.image_host import CACHE, IMAGE, LAYOUTS, Host, in_both_layouts
from tests.support.hosts.images import add_files
from tests.support.masters import needs_root
from tests.support.polling import wait_until

pytestmark = needs_root

LARGE = random.Random(1).randbytes(300_000).hex()  # enough for a snapshot
BASE = {
    ".": {"uid": 7, "mode": 0o751},
    "/data/kept": "base",
    "/data/changed": "base",
    "/data/deleted": "base",
    "/opaque/old": "base",
    "/data/one": "base",
    "/data/two": {"type": tarfile.LNKTYPE, "linkname": "data/one"},
    "/data/setuid": {"type": tarfile.REGTYPE, "mode": 0o4750, "uid": 9, "gid": 8, "mtime": 77},
    "/data/symlink": {"type": tarfile.SYMTYPE, "linkname": "/etc/passwd", "uid": 9},
    "/data/fifo": {"type": tarfile.FIFOTYPE},
}


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        shell.build(files=BASE, Cmd=["id"])
        shell.output(f"skopeo copy {IMAGE} oci:oci:base")
        yield shell


def derive(host, tag, files, parent="base"):
    with tarfile.open(host.directory / "layer.tar", "w") as layer:
        add_files(layer, files)
    host.output(f"umoci raw add-layer --image oci:{parent} --tag {tag} layer.tar")
    return f"oci:oci:{tag}"


def pull(host, reference):
    """Return the image's root."""
    digest = host.output(f"lowsuper image pull {reference}").split(":")[-1].strip()
    return host.output(f"dirname $(grep -l {digest} {CACHE}/roots/*/sources)").strip() + "/rootfs"


def describe(host, root):
    listing = "find . -printf '%p %y %m %U:%G %l\\n' -type f -exec cksum {} +"
    return sorted(host.output(f"(cd {root} && {listing})").splitlines())


def disk_usage(host):
    return int(host.output(f"du -sk {CACHE}").split()[0])


@pytest.mark.slow
@pytest.mark.parametrize("options", ["--format v2s2", "--dest-compress-format zstd"])
def test_rebuild_costs_only_its_new_layer(host, options):
    name, log = f"{host.start_registry()}/app", host.directory / "registry.log"

    def count_bytes(start):
        sizes = re.findall(r'"GET \S+/blobs/\S+ \S+" 200 (\d+)', log.read_text()[start:])
        return sum(map(int, sizes))

    def fetch():
        start = len(log.read_text())
        return pull(host, name), count_bytes(start)

    host.output(f"skopeo copy {options} {derive(host, 'v1', {'/one': '1'})} {name}")
    first = pull(host, name)
    wait_until(lambda: count_bytes(0) > 500_000)  # the registry logs a layer after sending it
    before = disk_usage(host)
    again, size = fetch()
    assert again == first
    assert size < 2000  # the configuration
    host.output(f"skopeo copy {options} {derive(host, 'v2', {'/two': '2'})} {name}")
    second, size = fetch()
    assert size < 3000
    assert disk_usage(host) < 1.1 * before
    host.output(f"test -e {second}/two -a ! -e {second}/one")


def test_shared_root_equals_a_separately_unpacked_one(host):
    host.output("umoci config --image oci:base --tag other --config.workingdir /created")
    other = pull(host, "oci:oci:other")
    before = describe(host, other)
    changes = {
        "/large": LARGE,
        "/data": {"mode": 0o700},
        "/data/changed": "new",
        "/data/.wh.deleted": "",
        "/data/link": {"type": tarfile.LNKTYPE, "linkname": "data/kept", "mode": 0o4777, "uid": 9},
        "/opaque/.wh..wh..opq": "",
    }
    derive(host, "middle", changes)
    root = pull(host, derive(host, "top", {"/opaque/new": "new"}, "middle"))
    host.output("(umask 022; umoci raw unpack --image oci:top /run/expected)")
    assert describe(host, root) == describe(host, "/run/expected")
    assert describe(host, other) == before
    host.output(f"test {root}/data/kept -ef {other}/data/kept")


@pytest.mark.slow
@pytest.mark.parametrize(
    "layout",
    [*LAYOUTS.values(), f"namespace-user = true\n{LAYOUTS['jail']}"],
    ids=[*LAYOUTS, "user namespace"],
)
def test_container_sees_the_link_counts_and_attributes_of_its_image(host, layout):
    pull(host, "oci:oci:base")
    layout = layout.replace(IMAGE, derive(host, "app", {".": {"mode": 0o755, "mtime": 1}}))
    script = "stat -c '%n %h %f %u:%g %s %Y' data/*; cat data/two"
    host.output("umoci raw unpack --image oci:base /run/expected")
    expected = host.output(f"(cd /run/expected; {script})").split()
    host.output(f'echo "{script}" >/run/out/script')
    assert host.run_once(f"{layout}command = sh /out/script >/out/result").split() == expected


@pytest.mark.slow
def test_shared_file_keeps_its_extended_attributes(host):
    capability = "\1\0\0\2\0\4" + "\0" * 14  # cap_net_bind_service=ep
    headers = {"SCHILY.xattr.security.capability": capability}
    files = {"/large": LARGE, "/server": {"type": tarfile.REGTYPE, "pax_headers": headers}}
    host.start(f"[daemon:app]\nimage = {derive(host, 'caps', files)}\ncommand = sleep 1000")
    program = "import os, sys; print(os.getxattr(sys.argv[1], 'security.capability').hex())"
    found = host.output(f'python3 -c "{program}" {CACHE}/scratch/*/merged/server')
    assert found.strip() == capability.encode().hex()
    host.stop()


@pytest.mark.slow
@pytest.mark.parametrize("change", ["rm -r inodes", "mv inodes old && cp -rp old inodes"])
def test_root_works_without_a_usable_inode_layer(host, change):
    host.output(f"(cd {pull(host, IMAGE)}/.. && {change})")
    assert host.run_once(f"{LAYOUTS['daemon']}command = cat /data/kept >/out/result") == "base"


@pytest.mark.slow
def test_pull_that_cannot_hide_links_shares_no_files(host):
    pull(host, derive(host, "other", {"/other": ""}))
    host.output(f"setpriv --bounding-set -sys_admin lowsuper image pull {IMAGE}")
    assert host.output(f"stat -c %h {pull(host, IMAGE)}/data/kept").strip() == "1"


@in_both_layouts
def test_container_cannot_change_a_shared_file(host, layout):
    other = pull(host, derive(host, "other", {"/other": ""}))
    before = describe(host, other)
    script = "echo ment >>/data/kept; chown 9 /data/changed; cat /data/kept >/out/result"
    assert host.run_once(f"{layout}command = sh -c '{script}'") == "basement"
    assert describe(host, other) == before


@pytest.mark.slow
def test_update_prints_the_digest_for_a_rollback(host):
    command = f"lowsuper image pull {derive(host, 'app', {'/one': '1'})}"
    short = host.output(command).split()[-1][:19]
    assert short not in host.output(f"{command} 2>&1 >/dev/null")
    derive(host, "app", {"/two": "2"})
    assert short in host.output(f"{command} 2>&1 >/dev/null")


def test_signature_policy_applies_to_a_cached_image(host):
    pull(host, IMAGE)
    policy = host.directory / ".config/containers/policy.json"
    policy.parent.mkdir(parents=True)
    policy.write_text(json.dumps({"default": [{"type": "reject"}]}))
    assert "policy" in host.output(f"lowsuper image pull {IMAGE}", 1)


@pytest.mark.slow
def test_prune_frees_only_the_layers_that_no_image_has(host):
    pull(host, derive(host, "old", {"/large": LARGE}))
    host.run_once(f"{LAYOUTS['daemon']}command = touch /out/result")
    before = disk_usage(host)
    host.output("lowsuper image prune")
    pruned = disk_usage(host)
    assert before - pruned > 800  # the file and its compressed layer
    pull(host, derive(host, "new", {"/small": ""}))
    assert disk_usage(host) < 1.1 * pruned
    host.output("lowsuper image prune --all")
    assert host.output(f"find {CACHE} -mindepth 2") == ""


@pytest.mark.slow
def test_damaged_layer_is_fetched_again(host):
    pull(host, derive(host, "v1", {"/one": "1"}))
    host.output(f"find {CACHE}/layers -maxdepth 1 -type f -exec truncate -s 20 {{}} +")
    root = pull(host, derive(host, "v2", {"/two": "2"}, "v1"))
    assert host.output(f"cat {root}/one {root}/two").strip() == "12"


@pytest.mark.slow
def test_pull_reclaims_the_full_disk_that_a_killed_one_has_left(host):
    host.output(f"mkdir -p {CACHE} && mount -t tmpfs -o mode=700,nr_inodes=500 cache {CACHE}")
    pull(host, IMAGE)
    host.output(f"mkdir {CACHE}/scratch/killed && ! touch {CACHE}/scratch/killed/{{1..500}}")
    pull(host, IMAGE)
    assert host.output(f"ls {CACHE}/scratch") == ""


@pytest.mark.slow
def test_killed_pull_leaves_the_cache_unchanged(host):
    pull(host, IMAGE)
    before, reference = describe(host, CACHE), derive(host, "new", {"/data/changed": LARGE})
    (host.directory / "umoci").write_text('#!/bin/sh\nPATH=${PATH#*:} umoci "$@"; kill -9 $PPID')
    host.output(f"chmod +x umoci; PATH=$PWD:$PATH lowsuper image pull {reference}", 137)
    pull(host, IMAGE)
    assert describe(host, CACHE) == before
    host.output(f"test -s {pull(host, reference)}/data/changed")


@pytest.mark.slow
def test_cache_of_an_earlier_release_gains_its_layers(host):
    host.preload()
    pull(host, IMAGE)
    assert host.images() == [(1, False)]
    reference = derive(host, "new", {"/new": ""})
    host.output("find oci/blobs -size +100k -delete")
    host.output(f"test -s {pull(host, reference)}/data/kept")
