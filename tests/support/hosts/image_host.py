"""A host in private namespaces that runs one image, under the `image` key or in a jail."""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from lowsuper.image.cache import ImageCache
from lowsuper.image.directories import make_directories
from lowsuper.image.settings import read_settings
from tests.support.guides import IsolatedShell, Step
from tests.support.hosts.images import build_image, read_archive, require

CACHE = "/run/images"
IMAGE = "oci-archive:app.tar"
LAYOUTS = {
    "daemon": f"[daemon:app]\nimage = {IMAGE}\nmounts = /run/out:/out\n",
    "jail": f"namespace-image = {IMAGE}\nnamespace-keep-mount = /run/out:/out\n[daemon:app]\n",
}
SERVICE = "cat /version /dirty >>/out/runs; echo dirty >/dirty; exec sleep 1000"
in_both_layouts = pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)


class Host(IsolatedShell):
    def __init__(self, directory: Path):
        super().__init__(directory, {"LOWSUPER_IMAGE_DIR": CACHE, "SECRET": "host"})
        self.directory = directory

    def __enter__(self) -> Host:
        super().__enter__()
        self.output("touch log; mkdir -m 777 /run/out")
        return self

    def output(self, command: str, status: int = 0) -> str:
        actual, text = self.run(command)
        assert actual == status, f"{command}\n{text}\n{self.run('cat log')[1]}"
        return text

    def wait(self, command: str, expected: str = "...") -> None:
        try:
            self.check(Step(command, expected, retry=True))
        except AssertionError as error:
            error.add_note((self.directory / "log").read_text())
            raise

    def build(self, *programs: str, **keywords) -> None:
        build_image(self.directory / "app.tar", *programs, **keywords)

    def build_service(self, version: str) -> None:
        self.build(files={"/version": f"{version}\n"}, Cmd=["sh", "-c", SERVICE])

    def preload(self) -> None:
        """Add app.tar to the cache as a pull would, but several times faster."""
        archive = self.directory / "app.tar"
        digest, config, layer = read_archive(archive)
        self.output(f"mkdir -p -m 700 {CACHE}/{{,roots,references,configurations,scratch}}")
        cache = ImageCache(f"/proc/{self._process.pid}/root{CACHE}")
        entry, root = cache.path_of(digest), cache.root_of(digest)
        os.mkdir(entry, 0o700)
        os.mkdir(root, 0o755)
        subprocess.run(["tar", "-x", "--numeric-owner", "-C", root], input=layer, check=True)
        Path(entry, "config.json").write_bytes(config)
        settings = read_settings(entry)
        for path in (settings.directory, *settings.volumes):
            make_directories(root, path)
        cache.add_source(digest, digest, f"{cache.directory}/scratch")
        cache.set_reference(f"oci-archive:{archive}", digest, f"{cache.directory}/scratch")

    def build_cached(self, *programs: str, **keywords) -> None:
        """Build an image for a test that is not about fetching it."""
        self.build(*programs, **keywords)
        self.preload()

    def start_service(self, text: str) -> None:
        """Start a configuration whose image is version 1 of the service, and is cached."""
        self.build_service("1")
        self.preload()
        self.start(text)

    def write(self, text: str) -> None:
        (self.directory / "app.ini").write_text(f"[uwsgi]\nkill-domain = shim\n{text}\n")

    def start(self, text: str) -> None:
        self.write(text)
        self.output("lowsuper app.ini >>log 2>&1 & master=$!")
        self.wait("test -S /run/lowsuper/app.sock")
        self.wait("lowsuper is-ready app")

    def stop(self) -> None:
        self.output("kill $master; wait $master")
        assert self.output(f"ls {CACHE}/scratch") == ""

    def run_once(self, text: str) -> str:
        """Run the last daemon of a configuration to completion, and return its output."""
        self.write(f"logto = log\n{text}\ncontrol = true")
        self.output("rm -f log /run/out/result; lowsuper app.ini")
        return " ".join(self.output("cat /run/out/result").split())

    def start_registry(self, **settings: object) -> str:
        """Start a registry, whose PID is $registry; return the start of its references."""
        settings |= {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": "/run/registry"}},
            "http": {"addr": "127.0.0.1:5000"},
        }
        (self.directory / "registry.yml").write_text(json.dumps(settings))
        registries = self.directory / ".config/containers/registries.conf"
        registries.parent.mkdir(parents=True)
        registries.write_text('[[registry]]\nlocation = "127.0.0.1:5000"\ninsecure = true\n')
        program = require("docker-registry")
        self.output(f"{program} serve registry.yml >registry.log 2>&1 & registry=$!")
        self.wait("curl -s http://127.0.0.1:5000/v2/")
        return "docker://127.0.0.1:5000"

    def images(self) -> list[tuple[int, bool]]:
        """Return the number of references of each image, and whether it is in use."""
        images = json.loads(self.output("lowsuper image list --json"))["images"]
        return sorted((len(each["references"]), each["used"]) for each in images)
