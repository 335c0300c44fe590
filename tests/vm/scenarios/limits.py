"""Check that cgroup limits are applied and enforced, and that failures are reported.

The script starts in the root cgroup, which is exempt from the no-internal-processes rule. It starts
further masters in child cgroups.
"""

import os
import re
import signal
import subprocess
from pathlib import Path

import inside
from inside import Master, cgroup_of, is_alive, wait_until

ROOT = Path("/sys/fs/cgroup")
HOG = "/usr/bin/python3 -IS /srv/hog.py"
BOMB = "/usr/bin/python3 -IS /srv/bomb.py"
OUT_OF = r"after .*: out of memory \(memory\.max 24M\)"
HOG_SOURCE = """import os, sys
if sys.argv[1:]:  # a FIFO: grow when somebody writes to it
    if not os.path.exists(sys.argv[1]):
        os.mkfifo(sys.argv[1])
    open(sys.argv[1]).read()
kept = []
while True:
    kept.append(bytearray(b"x" * (1 << 20)))
"""
BOMB_SOURCE = """import os, signal
count = 0
try:
    while True:
        if os.fork() == 0:
            signal.pause()
        count += 1
except OSError as error:
    print(f"bomb stopped at {count}: {error.strerror}", flush=True)
signal.pause()
"""


def made(name, *controllers):
    """Create a cgroup and enable the controllers in all its ancestors."""
    path = ROOT / name
    path.mkdir(parents=True)
    for above in reversed(path.relative_to(ROOT).parents):
        for controller in controllers:
            (ROOT / above / "cgroup.subtree_control").write_text(f"+{controller}")
    return path


def within(path):
    """Return a command prefix that runs a program in a cgroup."""
    return ("/bin/busybox", "sh", "-c", f'echo 0 > {path}/cgroup.procs && exec "$@"', "sh")


def read(path, *files):
    return [(path / file).read_text().strip() for file in files]


def trace(path):
    """Return a cgroup's children, enabled controllers and processes."""
    below = [entry.name for entry in path.iterdir() if entry.is_dir()]
    return [below, *read(path, "cgroup.subtree_control", "cgroup.procs")]


def grow(fifo):
    wait_until(lambda: os.path.exists(fifo), fifo)
    Path(fifo).write_text("grow")


def in_the_root():
    """A memory hog and a fork bomb do not affect other daemons."""
    master = Master(
        "[uwsgi]\n[daemon:calm]\ncommand = sleep 3600\n"
        f"[daemon:hog]\ncommand = {HOG}\ncgroup_memory_max = 24M\n"
        f"[daemon:bomb]\ncommand = {BOMB}\ncgroup_pids_max = 12\n"
        "[daemon:limited]\ncommand = sleep 3600\ncgroup_cpu_max = 50%%\ncgroup_cpu_weight = 20\n"
        "cgroup_memory_high = 8M\ncgroup_cpuset_cpus = 0\n"
    )
    calm = master.pid_of("calm")
    master.wait_line(r"hog: pid \d+ was killed by SIGKILL \(9\) " + OUT_OF)
    master.wait_logged(r"bomb stopped at 11: Resource temporarily unavailable")
    limited = master.pid_of("limited")
    leaf = cgroup_of(limited)
    inside.report(
        calm=is_alive(calm) and master.pid_of("calm") == calm,
        files=read(leaf, "cpu.max", "cpu.weight", "memory.high", "cpuset.cpus", "memory.max"),
        own=str(cgroup_of(master.pid)),
        code=master.stop(),
        left=trace(ROOT)[0],
    )


def in_a_cgroup():
    """A master in a non-root cgroup moves into a leaf and moves back on exit."""
    box = made("box", "memory", "pids")
    text = (
        "[daemon:plain]\ncommand = sleep 3600\n"
        f"[daemon:web]\ncommand = {HOG} /run/web\ncgroup_memory_max = 24M\n"
        "[daemon:inner]\ncommand = sleep 3600\nns_pid\ncgroup_pids_max = 9\n"
        f"[daemon:inner-hog]\ncommand = {HOG} /run/inner\nns_pid\ncgroup_memory_max = 24M\n"
    )
    master = Master(text, prefix=within(box), name="boxed")
    web = master.pid_of("web")
    inner = master.pid_of("inner")
    leaf = cgroup_of(master.pid)
    master.wait_line("ready: ")
    inside.report(
        boxed=str(leaf.relative_to(box)),
        guard=[name_of(pid) for pid in map(int, read(leaf, "cgroup.procs")[0].split())],
        inner=[cgroup_of(inner).name, *read(cgroup_of(inner), "pids.max")],
    )
    grow("/run/inner")
    master.wait_line(r"inner-hog: pid \d+ was killed by SIGKILL \(9\) " + OUT_OF)
    # After a reload, the new run has the new limits.
    old = cgroup_of(web)
    master.write(text.replace("24M", "48M").replace("pids_max = 9", "pids_max = 8"))
    master.signal(signal.SIGHUP)
    master.wait_line("reloaded in")
    web = master.pid_of("web")
    inside.report(
        reloaded=[cgroup_of(web) != old, *read(cgroup_of(web), "memory.max")], gone=not old.exists()
    )
    inside.report(box_code=master.stop(), box_left=trace(box))

    # If the master is killed, its guard cleans up so that a new master can start there.
    master = Master(text, prefix=within(box), name="boxed")
    master.wait_line("ready: ")
    master.kill()
    wait_until(lambda: trace(box) == [[], "", ""], f"an empty {box}: {trace(box)}")
    master = Master(text, prefix=within(box), name="boxed")
    master.wait_line("ready: ")
    inside.report(box_again=master.stop())

    master.write("[daemon:web]\ncommand = sleep 3600\ncgroup_pids_max = 7\nrestart = never\n")
    show = ("/bin/busybox", "sh", "-c", f"/bin/busybox cat {box}/*/dumb/web.1/pids.max")
    argv = [*within(box), "/usr/bin/lowsuper", "run", str(master.path), "--", *show]
    run = subprocess.run(argv, check=False, stdout=subprocess.PIPE, text=True)
    inside.report(run=[run.returncode, run.stdout], run_left=trace(box))

    lowsuper, file = "/usr/bin/lowsuper", str(master.path)
    subprocess.run([*within(box), lowsuper, file, "--daemonize2", "/run/box.log"], check=True)
    inside.report(daemonized=subprocess.call([lowsuper, "wait", "-n", file, "web"]))
    subprocess.run([lowsuper, "shutdown", "-n", file], check=True)


def name_of(pid):
    return Path(f"/proc/{pid}/comm").read_text().strip()


def refused():
    """A limit that cannot be applied fails the start with a suggested fix."""
    text = (
        "[daemon:plain]\ncommand = sleep 3600\n"
        "[daemon:web]\ncommand = sleep 3600\ncgroup_memory_max = 24M\n"
    )
    crowd = made("crowd", "memory")
    other = subprocess.Popen([*within(crowd), "sleep", "3600"])
    wait_until(lambda: read(crowd, "cgroup.procs")[0], "somebody in the cgroup")
    master = Master(text, prefix=within(crowd), name="crowd")
    master.wait_started("plain")
    line = master.wait_line("web: cgroup .*")[0]
    inside.report(crowd=line, crowd_own=str(cgroup_of(master.pid)), intruder=other.pid)
    other.kill()
    other.wait()
    master.wait_started("web")
    inside.report(crowd_code=master.stop(), crowd_left=trace(crowd))

    made("above", "memory")
    below = made("above/below")
    master = Master(text, prefix=within(below), name="below")
    inside.report(below=master.wait_line("web: cgroup .*")[0], below_code=master.stop())

    text = "[daemon:web]\ncommand = sleep 3600\ncgroup_cpuset_cpus = 77\n"
    master = Master(text, name="value")
    inside.report(value=master.wait_line("web: cgroup .*")[0], value_code=master.stop())

    text = "[daemon:web]\ncommand = sleep 3600\ncgroup_io_max = 1:2:3 nonsense=1\n"
    master = Master(text, name="value")
    inside.report(nonsense=master.wait_line("web: cgroup .*")[0], nonsense_code=master.stop())


def smart():
    """A smart daemon keeps its limits under a new master, which reports its OOM kill."""
    box = made("smart", "memory", "pids")
    text = (
        "[uwsgi]\nstate-dir = /run/smart\n"
        f"[daemon:db]\ncommand = {HOG} /run/db\npidfile = /run/db.pid\ndaemonize\n"
        "cgroup_memory_max = 24M\n"
        "[daemon:in]\ncommand = sleep 3600\npidfile = /run/in.pid\ndaemonize\nns_pid\n"
        "cgroup_pids_max = 9\n"
    )
    master = Master(text, prefix=within(box), name="smart")
    db, inner = master.pid_of("db"), master.pid_of("in")
    leaf, inner_leaf = cgroup_of(db), cgroup_of(inner)
    first = master.stop()
    kept = read(leaf, "memory.max") + read(inner_leaf, "pids.max")
    # The old cgroup now has subtree controllers, so the new master must start elsewhere.
    master = Master(text.replace("24M", "48M"), name="smart")
    lines = [master.wait_line(r"(db|in): adopted, running .*")[0] for _ in "12"]
    inside.report(
        smart_code=first,
        kept=kept,
        found=sorted(re.sub(r"(\w+):.*?(, kill domain \w+)?: .*", r"\1\2", line) for line in lines),
        still=read(leaf, "memory.max") + read(inner_leaf, "pids.max"),
        same=[cgroup_of(db) == leaf, cgroup_of(inner) == inner_leaf],
    )
    grow("/run/db")
    # This master is not the parent, so it may not learn the exit status.
    master.wait_line(r"db: pid \d+ (ended|was killed by SIGKILL \(9\)) " + OUT_OF)
    db = master.wait_started("db")
    inside.report(next=read(cgroup_of(db), "memory.max"))
    master.stop()
    for pid in (db, inner):
        os.kill(pid, signal.SIGKILL)


def option():
    """The `cgroup` option moves the master into a cgroup, which two masters may share."""
    lines = (
        "cgroup = /sys/fs/cgroup/place\ncgroup-opt = memory.max=200M\ncgroup-opt = pids.max:64\n"
    )
    text = f"{lines}[daemon:web]\ncommand = sleep 3600\ncgroup_memory_max = 24M\n"
    plain = Master(f"{lines}attach-daemon = sleep 3600\n", name="plain")
    plain.wait_started("sleep")
    place = ROOT / "place"
    inside.report(
        place=read(place, "memory.max", "pids.max"),
        plain=str(cgroup_of(plain.pid)),
        plain_code=plain.stop(),
    )
    inside.report(place_left=place.exists())
    first = Master(text, name="first")
    web = first.wait_started("web")
    second = Master(text, name="second")
    second.wait_started("web")
    names = [re.sub("-[0-9a-f]{8}", "", str(cgroup_of(pid).relative_to(place)))
             for pid in (first.pid, web, second.pid)]  # fmt: skip
    first.write(text.replace("200M", "201M"))
    first.signal(signal.SIGHUP)
    first.wait_line("reloaded in")
    changed = read(place, "memory.max")
    first.write(text.replace("/place", "/elsewhere"))
    first.signal(signal.SIGHUP)
    refusal = first.wait_line("a reload cannot .*cgroup.*")[0]
    codes = [first.stop(), second.stop()]
    inside.report(
        names=names, changed=changed, refusal=refusal, codes=codes, place_gone=not place.exists()
    )

    master = Master("cgroup = /tmp/x\nattach-daemon = sleep 9\n", name="wrong")
    inside.report(wrong=master.wait_line("cgroup /tmp/x.*")[0], wrong_code=master.wait())
    master = Master("cgroup = /sys/fs/cgroup/a/b/c\nattach-daemon = sleep 9\n", name="wrong")
    inside.report(deep=master.wait_line("mkdir .*")[0], deep_code=master.wait())


def dropped():
    """A master can still set limits after dropping privileges."""
    box = made("user", "memory")
    text = (
        "[uwsgi]\nuid = nobody\ngid = nogroup\n"
        f"[daemon:web]\ncommand = {HOG}\ncgroup_memory_max = 24M\n"
    )
    master = Master(text, prefix=within(box), name="user")
    master.wait_line(r"web: pid \d+ was killed by SIGKILL \(9\) " + OUT_OF)
    code = master.stop()
    wait_until(lambda: trace(box) == [[], "", ""], f"an empty {box}: {trace(box)}")
    inside.report(dropped_code=code)


def systemd():
    """Under systemd, the master uses only delegated cgroups."""
    Path("/run/systemd/system").mkdir(parents=True)
    text = "[daemon:web]\ncommand = sleep 3600\ncgroup_memory_max = 24M\n"
    unit = made("unit.service", "memory")
    master = Master(text, prefix=within(unit), name="unit")
    inside.report(unit=master.wait_line("web: cgroup .*")[0], unit_own=str(cgroup_of(master.pid)))
    master.stop()

    os.setxattr(unit, "user.delegate", b"1")
    master = Master(text, prefix=within(unit), name="unit")
    web = master.wait_started("web")
    inside.report(delegated=read(cgroup_of(web), "memory.max"), delegated_code=master.stop())

    subgroup = unit / "main"
    subgroup.mkdir()
    master = Master(text, prefix=within(subgroup), name="unit")
    web = master.wait_started("web")
    inside.report(
        subgroup=[str(cgroup_of(master.pid).relative_to(unit)), cgroup_of(web).parents[2].name],
        subgroup_code=master.stop(),
        subgroup_left=trace(unit)[0],
    )


def service():
    """Without a subgroup, the next master can start in the unit beside a smart daemon."""
    unit = made("shop.service", "memory")
    os.setxattr(unit, "user.delegate", b"1")
    (unit / ".control").mkdir()
    text = (
        "[daemon:db]\ncommand = sleep 3600\npidfile = /run/shop.pid\ndaemonize\n"
        "[daemon:web]\ncommand = dd if=/dev/zero of=/dev/null bs=64M; exec sleep 3600\n"
        "cgroup_memory_max = 24M\n"
    )
    master = Master(text, prefix=within(unit), name="shop")
    db = master.pid_of("db")
    master.wait_logged(r"web: out of memory \(memory\.max 24M\)")
    why = ["/usr/bin/lowsuper", "why", "-n", str(master.path)]
    inside.report(worker_why=subprocess.check_output(why, text=True))
    master.stop()
    inside.report(service_left=read(unit, "cgroup.subtree_control"), service_db=is_alive(db))
    os.kill(db, signal.SIGKILL)


def jail():
    """A chrooted master stays in the cgroup that it entered before the chroot."""
    root = Path("/srv/jail")
    (root / "bin").mkdir(parents=True)
    for name in ("dev", "proc"):
        (root / name).mkdir()
    (root / "bin/busybox").write_bytes(Path("/bin/busybox").read_bytes())
    (root / "bin/busybox").chmod(0o755)
    before = Path("/proc/self/mountinfo").read_text()
    master = Master(
        "cgroup = /sys/fs/cgroup/jail\ncgroup-opt = pids.max=50\n"
        f"chroot = {root}\nattach-daemon = /bin/busybox sleep 3600\n",
        name="jail",
    )
    daemon = master.pid_of("busybox")
    inside.report(
        jail=[
            cgroup_of(master.pid).name,
            cgroup_of(daemon).name,
            os.readlink(f"/proc/{daemon}/root"),
        ],
        pids=read(cgroup_of(daemon), "pids.max"),
        jail_code=master.stop(),
        jail_left=(ROOT / "jail").exists(),
        mounts=Path("/proc/self/mountinfo").read_text() == before,
    )


def jailed_hog():
    """A limit applies to one daemon of a jail. This uses the root that `jail` created."""
    box = made("jailbox", "memory")
    master = Master(
        "namespace = /srv/jail\n"
        "[daemon:calm]\ncommand = /bin/busybox sleep 3600\n"
        "[daemon:hog]\ncommand = /bin/busybox dd if=/dev/zero of=/dev/null bs=64M\n"
        "cgroup_memory_max = 24M\n",
        prefix=within(box),
        name="jailed",
    )
    master.wait_line(r"hog: pid \d+ was killed by SIGKILL \(9\) " + OUT_OF)
    why = ["/usr/bin/lowsuper", "why", "-n", str(master.path), "hog"]
    inside.report(
        jailed_why=subprocess.run(why, check=False, stdout=subprocess.PIPE, text=True).stdout,
        jailed_code=master.stop(),
        jailed_left=trace(box),
    )


Path("/srv").mkdir(exist_ok=True)
Path("/srv/hog.py").write_text(HOG_SOURCE)
Path("/srv/bomb.py").write_text(BOMB_SOURCE)
for part in (in_the_root, in_a_cgroup, jail, jailed_hog, refused, smart, option, dropped, systemd):
    part()
service()
