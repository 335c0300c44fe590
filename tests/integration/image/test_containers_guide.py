"""The commands in "Running containers" work with Debian's Redis and nginx."""

from __future__ import annotations

from tests.support.guides import Shell, Step
from tests.support.images import build_image, require
from tests.support.masters import needs_root

NGINX_CONF = """user app;
error_log /var/log/nginx/error.log;
events {}
http { server { listen 80; root /www; } }
"""


@needs_root
def test_containers_guide(tmp_path):
    require("pasta")
    (tmp_path / "srv").mkdir()
    build_image(
        tmp_path / "srv/redis.tar",
        "redis-server",
        "redis-cli",
        Cmd=["redis-server"],
        WorkingDir="/data",
        Volumes={"/data": {}},
    )
    files = {"/etc/nginx/nginx.conf": NGINX_CONF, "/www/index.html": "Welcome to nginx!"}
    build_image(tmp_path / "srv/web.tar", "nginx", files=files, StopSignal="SIGQUIT")
    with Shell(tmp_path, {"LOWSUPER_IMAGE_DIR": "/srv/images"}) as shell:
        shell.check(Step("mount --bind srv /srv"))
        shell.run_guide("containers.rst")
        shell.check(Step("ls /srv/images/scratch", retry=True))
