"""How images are named and fetched: digests, spellings, formats, platforms and logins."""

from __future__ import annotations

import hashlib
import json

import pytest

from lowsuper.image.cache import normalize
from tests.support.hosts.image_host import CACHE, IMAGE, LAYOUTS, Host, in_both_layouts
from tests.support.masters import needs_root

pytestmark = needs_root

DIGEST = "sha256:" + "0" * 64


@pytest.fixture
def host(tmp_path):
    with Host(tmp_path) as shell:
        yield shell


def build(host, word):
    host.build(Cmd=["sh", "-c", f"echo {word} >/out/result"])


def run(host, reference):
    return host.run_once(LAYOUTS["daemon"].replace(IMAGE, reference))


def pull(host, reference):
    return host.output(f"lowsuper image pull {reference} 2>/dev/null").strip()


@pytest.mark.parametrize(
    ("expected", "spellings"),
    [
        ("docker.io/library/redis:latest", "redis library/redis:latest index.docker.io/redis"),
        ("docker.io/team/app:1", "team/app:1 docker.io/team/app:1"),
        ("localhost:5000/app:latest", "localhost:5000/app"),
        (f"docker.io/library/redis@{DIGEST}", f"redis@{DIGEST} docker.io/redis:7@{DIGEST}"),
    ],
)
def test_spellings_of_a_name_are_equivalent(expected, spellings):
    names = (expected, *spellings.split())
    assert {normalize(f"docker://{each}") for each in names} == {f"docker://{expected}"}


@pytest.mark.slow
def test_rollback_by_the_registrys_digest_works_offline(host):
    name, digests = f"{host.start_registry()}/app", []
    for version in ("old", "new"):
        build(host, version)
        host.output(f"skopeo copy --format v2s2 --digestfile digest {IMAGE} {name}")
        digests.append(pull(host, name if digests else f"{name}:latest"))
        assert digests[-1] == host.output("cat digest").strip()
    host.output("kill $registry; wait $registry; true")
    images = json.loads(host.output("lowsuper image list --json"))["images"]
    references = {each["digest"]: each["references"] for each in images}
    assert references == {digests[0]: [], digests[1]: [f"{name}:latest"]}
    assert run(host, name) == "new"
    assert run(host, f"{name}@{digests[0]}") == run(host, digests[0][:19]) == "old"
    host.write(LAYOUTS["daemon"].replace(IMAGE, DIGEST))
    host.output("lowsuper check app.ini", 78)


def test_digest_of_a_file_is_verified(host):
    build(host, "old")
    digest = pull(host, IMAGE)
    build(host, "new")
    assert run(host, f"{IMAGE}@{digest}") == "old"
    host.output(f"lowsuper image pull {IMAGE}@{digest}", 1)


def test_records_of_earlier_releases_are_found_and_merged(host):
    name = f"{host.start_registry()}/app"
    build(host, "old")
    digest = pull(host, IMAGE).removeprefix("sha256:")
    record = json.dumps({"reference": name, "digest": digest, "earlier": []})
    path = f"{CACHE}/references/{hashlib.sha256(name.encode()).hexdigest()}"
    host.output(f"rm {CACHE}/references/* {CACHE}/roots/*/sources; echo '{record}' >{path}")
    assert run(host, f"{name}:latest") == "old"
    build(host, "new")
    host.output(f"skopeo copy {IMAGE} {name}")
    pull(host, f"{name}:latest")
    assert run(host, name) == "new"
    assert host.images() == [(0, False), (1, False)]


@pytest.mark.slow
def test_zstd_layers_are_unpacked(host):
    build(host, "zstd")
    host.output(f"skopeo copy --dest-decompress {IMAGE} dir:plain")
    host.output("skopeo copy --dest-compress --dest-compress-format zstd dir:plain oci:zstd:app")
    assert "+zstd" in host.output("skopeo inspect --raw oci:zstd:app")
    assert run(host, "oci:zstd:app") == "zstd"


@pytest.mark.slow
@in_both_layouts
def test_check_rejects_another_architecture(host, layout):
    host.build(Cmd=["id"], architecture="wasm")
    host.write(layout)
    pull(host, IMAGE)
    assert "wasm" in host.output("lowsuper check app.ini", 78)


def test_failed_login_is_reported(host):
    host.output("touch passwords")
    registry = host.start_registry(auth={"htpasswd": {"realm": "test", "path": "passwords"}})
    assert "skopeo login" in host.output(f"lowsuper image pull {registry}/app", 1)


def test_users_link_in_a_layout_is_not_followed(host):
    build(host, "private")
    host.output(f"mkdir -m 700 /run/private; skopeo copy {IMAGE} oci:/run/private/layout:app")
    host.output("cp -r /run/private/layout /run/user; chown -R 4321 /run/user")
    assert run(host, "oci:/run/user:app") == "private"
    host.output("rm -r /run/user/blobs; ln -s /run/private/layout/blobs /run/user")
    host.output("chown -h 4321 /run/user/blobs")
    assert "4321" in host.output("lowsuper image pull oci:/run/user:app", 1)


def test_unset_variable_is_named_as_the_cause_of_a_failed_fetch(host):
    (host.directory / "a.ini").write_text("[lowsuper]\n[daemon:app]\nimage = oci:app:$(TAG)\n")
    assert "is not set" in host.output("lowsuper run a.ini", 78)
