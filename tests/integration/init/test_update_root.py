"""`update-root` under busybox, with files as disks and a simulated /proc."""

from __future__ import annotations

import hashlib
import os
import random
import shutil
import subprocess
from pathlib import Path

import pytest

from lowsuper.core.base.units import parse_duration
from lowsuper.init import roots
from tests.support.releases import RELEASES, read_release

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("busybox"), reason="needs: root and busybox"
)

SCRIPT = Path(__file__).parents[3] / "vagrant/update-root.sh"
IMAGE = random.Random(0).randbytes(200_001)
DIGEST = hashlib.sha256(IMAGE).hexdigest()
OLD = b"old root" * 40_000
PENDING = ["a", "b", "new"]
ENTER = """
mount -t tmpfs run /run
mount -t proc proc /proc
mount --bind kernel-arguments /proc/cmdline
mount --bind init-arguments /proc/1/cmdline
busybox sh "$@"
"""


@pytest.fixture(autouse=True)
def _machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("kernel-arguments").write_text("quiet -- --roots=record,a,b\n")
    Path("init-arguments").write_text("/init\0--root=a\0")
    Path("record").write_text("a\n")
    Path("b").write_bytes(OLD)
    Path("image").write_bytes(IMAGE)


def install(*arguments, stdin=b""):
    command = ("unshare", "-mpf", "sh", "-ec", ENTER, "sh", SCRIPT, "install", *arguments)
    return subprocess.run(command, input=stdin, capture_output=True, check=False, timeout=120)


def read_record():
    return Path("record").read_text()[:1024].replace("\0", "").split()


@pytest.mark.slow_matrix
@pytest.mark.parametrize("file", ["image", "-"])
@pytest.mark.parametrize("options", [(), ("--sha256", DIGEST), (f"--sha256={DIGEST.upper()}",)])
def test_installs_and_warns_only_without_checksum(file, options):
    result = install(*options, file, stdin=IMAGE)
    assert (result.returncode, bool(result.stderr)) == (0, not options), result.stderr
    assert Path("b").read_bytes().startswith(IMAGE)
    assert read_record() == PENDING


@pytest.mark.parametrize(
    ("text", "status"),
    [(f"{DIGEST}  root\n", 0), (DIGEST, 0), (f"{DIGEST}\r\n", 0), ("0" * 64, 1), ("", 1)],
)
def test_checksum_file_is_the_default(text, status):
    Path("image.sha256").write_text(text)
    assert install("image").returncode == status
    assert read_record() == (["a"] if status else PENDING)


@pytest.mark.parametrize(
    "arguments",
    ["", "missing", ".", "empty", "image --sha256", "--sha256= image", f"--sha256={0:064} image"],
)
def test_bad_file_leaves_a_pending_update_intact(arguments):
    Path("empty").touch()
    Path("record").write_text("a b new\n")
    assert install(*arguments.split()).returncode != 0
    assert (read_record(), Path("b").read_bytes()) == (PENDING, OLD)


@pytest.mark.parametrize(("options", "size"), [((), 0), (("--sha256", DIGEST), 100_000)])
def test_truncated_stream_cancels_a_pending_update(options, size):
    Path("record").write_text("a b new\n")
    assert install(*options, "-", stdin=IMAGE[:size]).returncode == 1
    assert read_record() == ["a"]


@pytest.mark.parametrize("file", ["image", "-"])
@pytest.mark.parametrize("device", ["/dev/full", "absent"])
def test_unwritable_root_is_not_scheduled(file, device):
    Path("b").unlink()
    Path("b").symlink_to(device)
    assert install(file, stdin=IMAGE).returncode == 1
    assert read_record() == ["a"]


def test_root_that_reads_back_differently_is_not_scheduled(monkeypatch):
    faulty = 'dd() { command dd "$@" && if [ "$1" = of=b ]; then echo damage 1<>b; fi; }\n'
    Path("script").write_text(faulty + SCRIPT.read_text())
    monkeypatch.setitem(globals(), "SCRIPT", "script")
    assert install("--sha256", DIGEST, "image").returncode == 1
    assert Path("b").read_bytes()[7:] == IMAGE[7:]
    assert read_record() == ["a"]


@pytest.mark.parametrize("log", ["log", "/dev/full"])
@pytest.mark.parametrize("failing", ["", "wait"])
def test_confirmation_and_rollback_do_not_depend_on_the_log(log, failing):
    stub = f'lowsuper() {{ echo "$1" && echo "$1" >>calls && [ "$1" != "{failing}" ]; }}\n'
    Path("script").write_text(f"UPDATE_SETTLE=0\n{stub}{SCRIPT.read_text()}")
    Path("record").write_text("b a tried\n")
    command = ("unshare", "-mpf", "sh", "-ec", ENTER, "sh", "script", "confirm", "ssh")
    with Path(log).open("wb") as output:
        subprocess.run(command, stdout=output, stderr=output, check=True, timeout=120)
    assert read_record() == (["b", "a", "tried"] if failing else ["a", "confirmed", "b"])
    assert ("unhealthy" in Path("record").read_text()[1024:]) == bool(failing)
    assert ("reboot" in Path("calls").read_text()) == bool(failing)


@pytest.mark.parametrize("timeout", ["90", "90 s", "1m 30s"])
def test_confirmation_adds_its_two_times(timeout):
    stub = 'lowsuper() { [ "$1" != wait ] || { shift $(($# - 1)) && echo "$1" >sum; }; }\n'
    Path("script").write_text(f"UPDATE_TIMEOUT='{timeout}'\n{stub}{SCRIPT.read_text()}")
    Path("record").write_text("b a tried\n")
    command = ("unshare", "-mpf", "sh", "-ec", ENTER, "sh", "script", "confirm", "ssh")
    subprocess.run(command, check=True, timeout=120)
    assert parse_duration(Path("sum").read_text()) == parse_duration("2m")


def run_script(script, *arguments):
    """Run an update-root whose daemons are all healthy, and return its output."""
    Path("script").write_text(f"UPDATE_SETTLE=0\nlowsuper() {{ :; }}\n{script.read_text()}")
    command = ("unshare", "-mpf", "sh", "-ec", ENTER, "sh", "script", *arguments)
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout


@pytest.fixture(params=["b5ba00f", RELEASES["0.3.0"], RELEASES["0.4.0"], RELEASES["1.0.0"]])
def old_script(request, tmp_path):
    return read_release(request.param, tmp_path / "release") / "vagrant/update-root.sh"


@pytest.mark.slow_matrix
def test_record_is_shared_with_earlier_releases(old_script):
    """Root a runs the earlier script, and root b runs today's."""

    def boot(root, state=""):
        Path("init-arguments").write_text(f"/init\0--root={root}\0")
        if state:
            with Path("record").open("r+") as record:
                record.write(f"{state}\n".ljust(512))

    Path("a").write_bytes(OLD)
    run_script(old_script, "install", "image")
    assert run_script(SCRIPT, "status") == run_script(old_script, "status")
    boot("b", "a b tried")
    run_script(SCRIPT, "confirm", "app")
    assert read_record() == ["b", "confirmed", "a"]
    old, new = (run_script(each, "status").splitlines() for each in (old_script, SCRIPT))
    assert old in (new[:1], new)  # 0.4.0 added the second line
    run_script(old_script, "confirm", "app")
    assert read_record() == ["b", "confirmed", "a"]
    run_script(old_script, "install", "image")
    assert read_record() == ["b", "a", "new"]
    boot("a", "b a tried")
    run_script(old_script, "confirm", "app")
    assert run_script(SCRIPT, "status") == run_script(old_script, "status")


def test_mark_and_failures_are_cleared_before_the_root_is_written():
    Path("record").write_text("a\nconfirmed b\n".ljust(512) + "b 3\n")
    assert install("--sha256", DIGEST, "-", stdin=IMAGE[:1000]).returncode == 1
    assert read_record() == ["a"]


def confirm(wait):
    """Run `confirm` with a shell command in place of `lowsuper wait`; return the exit status."""
    stub = f'lowsuper() {{ if [ "$1" = wait ]; then {wait}; else touch "$1"; fi; }}\n'
    Path("script").write_text(stub + SCRIPT.read_text())
    command = ("unshare", "-mpf", "sh", "-ec", ENTER, "sh", "script", "confirm", "app")
    return subprocess.run(command, capture_output=True, check=False, timeout=120).returncode


def test_unhealthy_root_is_kept_and_can_replace_one_that_does_not_boot():
    Path("record").write_text("b a tried\n".ljust(512) + "b 3\n")
    assert confirm("false") == 1
    assert not Path("reboot").exists()
    assert read_record() == ["b", "a", "tried", "b", "3"]
    assert install("image").returncode == 0
    assert read_record() == PENDING


def test_unconfirmed_update_cannot_replace_a_root_that_boots():
    Path("record").write_text("b a tried\n".ljust(512) + "b 2\n")
    assert install("image").returncode == 1
    assert Path("b").read_bytes() == OLD


@pytest.mark.parametrize("result", ["true", "false"])
def test_confirmation_leaves_an_update_that_was_installed_during_its_wait(result):
    Path("record").write_text("b a tried\n")
    assert confirm(f"echo a b new >record; {result}") == 0
    assert read_record() == PENDING
    assert not Path("reboot").exists()


def test_confirmed_update_does_not_inherit_the_failures_of_the_image_before_it():
    Path("record").write_text("b a tried\n".ljust(512) + "a 3\n")
    assert confirm("true") == 0
    assert read_record() == ["a", "confirmed", "b"]


@pytest.mark.parametrize(
    ("state", "failures", "has_failed", "is_trial"),
    [
        ("", "", False, False),
        ("a b failed", "", False, False),
        ("b a tried", "b 2", False, True),
        ("b a tried", "b 3", True, False),
        ("a", "b 3", True, False),
        ("b\nconfirmed a", "", True, False),  # the initramfs could not use b
        ("b a failed", "", True, False),
    ],
)
def test_script_and_master_report_a_failed_root(monkeypatch, state, failures, has_failed, is_trial):
    Path("record").write_text(f"{state}\n".ljust(512) + failures)
    monkeypatch.setattr(roots, "boot_record_path", lambda: "record")
    monkeypatch.setattr(roots, "read_optional", lambda _: Path("init-arguments").read_text())
    assert ("root b " in run_script(SCRIPT, "status")) == has_failed
    assert ("root b " in roots.describe_failed_root()) == has_failed
    assert roots.is_trial_boot() == is_trial


def test_interrupted_installation_leaves_no_directory():
    """The connection is lost: the input is truncated, and the error cannot be written."""
    before = "mkdir /run/update-root.9999; touch /run/update-root.img\nbusybox sh"
    script = ENTER.replace("busybox sh", before).rstrip() + " || echo /run/update-root.*"
    command = ("unshare", "-mpf", "sh", "-ec", script, "sh", SCRIPT, "install", "--sha256", DIGEST)
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as lost:
        left = subprocess.check_output((*command, "-"), input=IMAGE[:9], stderr=lost, timeout=120)
    assert left.split() == [b"/run/update-root.img"]


def test_reason_for_a_rollback_is_the_verdict_without_the_progress():
    stub = """lowsuper() {
      [ "$1" = wait ] || return 0
      for count in $(seq 30); do echo 'lowsuper: waiting for ssh (starting), app (starting)'; done
      echo 'lowsuper: timed out waiting for state ready: app: starting'
      return 124
    } >&2
    """
    Path("script").write_text(stub + SCRIPT.read_text())
    Path("record").write_text("b a tried\n")
    command = ("unshare", "-mpf", "sh", "-ec", ENTER, "sh", "script", "confirm", "ssh", "app")
    log = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout
    reason = "it was unhealthy: lowsuper: timed out waiting for state ready: app: starting"
    assert Path("record").read_text()[1024:] == f"{reason:511}\n"
    assert "ssh" in log
