"""Random operations on smart daemons, their pidfiles and their masters.

No duplicate instance is ever started, and a stop or reload sends no signal. Once the simulation
settles, each daemon has exactly one instance, which its master supervises.
To replay a failing seed: `SEED=n pytest tests/sim/test_daemon_smart.py`.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
from dataclasses import replace

import pytest

from lowsuper.core.base.units import SECOND
from lowsuper.core.daemon import Backoff, CheckingPidfile, Up
from tests.sim.host import DEAD, UNRELATED_PID, Program, SimulatedHost
from tests.sim.world import Behaviour, SimulatedMaster, config, daemon
from tests.support.effort import times
from tests.support.masters import ROOT
from tests.support.seeds import IS_REPLAY, SEED

ROUNDS = times(100)
NAMES = "abc"
VERBS = ("start", "stop", "restart", "try-restart", "reset-failed")


def pick(source, *halves):
    """Pick from few distinct times, so that events often coincide."""
    return source.choice(halves) * SECOND // 2


def pick_program(source):
    kind = source.randrange(12)
    stubborn = {
        "stops_after": source.choice([0, 0, SECOND, None]),
        "workers": source.choice([0, 0, 2]),
        "workers_stay": source.random() < 0.3,
        "workers_stop_after": source.choice([0, SECOND, None]),
        "cleans": source.random() < 0.7,
        "exec_after": pick(source, 0, 0, 0, 1, 8),
        "writes_after": pick(source, 0, 0, 1, 4, 5, 12),
    }
    forks = {
        "forks_after": pick(source, 0, 0, 1, 4),
        "launcher_after": pick(source, 0, 0, 1, 6),
        "launcher_status": source.choice([0, 0, 0, 256]),
    }
    if kind == 0:
        return Program(clone_errno=11)
    if kind == 1:
        return Program(fails=("chdir", 2), exec_after=pick(source, 0, 0, 1, 8))
    if kind == 2:
        return Program(lives=pick(source, 0, 0, 1), status=256, forks_after=20 * SECOND)
    if kind == 3:
        return Program(writes=source.choice(["never", "wrong", "dead"]), **stubborn)
    if kind == 4:
        return Program(writes=source.choice(["never", "wrong", "half"]), **stubborn, **forks)
    if kind in (5, 6):
        return Program(
            lives=pick(source, 0, 1, 4, 8, 20, 70), status=source.choice([0, 256]), **stubborn
        )
    if kind in (7, 8, 9):
        return Program(**stubborn, **forks)
    return Program(**stubborn)


def pick_daemon(source, name, *, plain):
    if plain:
        return daemon(name, stop_timeout=pick(source, 2, 6))
    return daemon(
        name,
        pidfile=f"/{name}.pid",
        freq=pick(source, 4, 8, 20),
        start_timeout=20 * SECOND,  # a launch whose pidfile was spoiled needs it to recover
        daemonize=source.random() < 0.3,
        notify_pid=source.random() < 0.2,
        stop_timeout=pick(source, 1, 2, 6),
        max_throttle=source.choice([None, None, 2 * SECOND]),
        control=source.random() < 0.03,
    )


class History:
    """A host, its masters, and random operations on them."""

    def __init__(self, seed):
        self.source = source = random.Random(seed)
        self.seed = seed
        self.host = SimulatedHost(seed)
        names = NAMES[: source.choice([1, 1, 2, 3])]
        self.spec = config(
            *(
                pick_daemon(source, name, plain=index and source.random() < 0.2)
                for index, name in enumerate(names)
            )
        )
        self.smart = {
            spec.name: spec.pidfile for spec in self.spec.daemons if spec.pidfile is not None
        }
        self.scripts = {
            spec.name: [
                pick_program(source) if spec.pidfile else Behaviour()
                for _ in range(source.randrange(1, 8))
            ]
            for spec in self.spec.daemons
        }
        for spec in self.spec.daemons:
            if spec.daemonize:  # these write no pidfile, and stay in the foreground mostly
                self.scripts[spec.name] = [
                    self.foreground(program) for program in self.scripts[spec.name]
                ]
        self.worlds = []

    @staticmethod
    def foreground(program):
        return replace(program, writes="never", forks_after=None)

    @property
    def masters(self):
        return self.host.masters

    def start_master(self):
        if len(self.masters) < 2:
            self.host.log("a master starts")
            world = SimulatedMaster(self.spec, self.seed, self.scripts, host=self.host)
            self.worlds.append(world)
            world.boot()

    def a_master(self):
        return self.source.choice(self.masters) if self.masters else None

    def operate(self):
        """Perform one random operation."""
        source, host, world = self.source, self.host, self.a_master()
        name = source.choice(list(self.smart))
        path = self.smart[name]
        if world is not None and source.random() < 0.4:
            self.operate_on_master(world, name)
            return
        other = host.main(source.choice(list(self.smart.values())))
        swapped = other.pid if other else DEAD
        operations = (
            (host.kill_main, path),
            (host.kill_main, path, 0),
            (host.kill_any, path),
            (self.start_by_hand, name),
            (self.start_master,),
            (self.remount,),
            (self.blind,),
            (self.write, path, None),
            (self.write, path, source.choice([0, 1, UNRELATED_PID, DEAD])),
            (self.write, path, swapped),
            (self.upgrade, path, source.choice([0, 0, SECOND])),
        )
        what, *arguments = source.choice(operations)
        what(*arguments)

    def operate_on_master(self, world, name):
        operations = (
            (world.kill_master,),
            (self.kill_and_start, world),
            (world.terminate, self.source.choice([2, 15])),
            (world.reload, self.spec),
            (world.fifo, self.source.choice("rRq")),
            (world.touch, name),
            (world.touch, name),
            (world.steer, self.source.choice(VERBS), (name,)),
            (world.steer, self.source.choice(VERBS), tuple(self.smart)),
        )
        what, *arguments = self.source.choice(operations)
        what(*arguments)

    def kill_and_start(self, world):
        world.kill_master()
        self.start_master()

    def remount(self):
        self.host.writable = not self.host.writable

    def blind(self):
        self.host.blind = not self.host.blind

    def write(self, path, number):
        """Remove, garble or swap a pidfile."""
        if not self.is_lost_without_pidfile(path, upgraded=False):
            self.host.write(path, number)

    def upgrade(self, path, late):
        if not self.is_lost_without_pidfile(path, upgraded=True):
            self.host.upgrade(path, late)

    def is_lost_without_pidfile(self, path, upgraded):
        """Return whether a manually started instance, which has no kill domain, is untraceable."""
        return any(
            upgraded or self.host.records.get(path) != process.pid
            for process in self.host.living(path, ours=False)
        )

    def start_by_hand(self, name):
        states = [world.supervisor.states.get(name) for world in self.masters]
        if all(state is None or isinstance(state, Backoff) for state in states):
            self.host.start_by_hand(self.smart[name])

    def play(self):
        """Run random operations and check the final state."""
        self.start_master()
        for _ in range(self.source.randrange(3, 30)):
            self.host.at(pick(self.source, *range(80)), self.operate)
        self.host.run(45 * SECOND)
        self.recover()
        self.check_quiet()
        self.leave()
        return self

    def recover(self):
        """Disable all faults and ensure that a master is running."""
        for script in self.scripts.values():
            script[:] = [Behaviour() if isinstance(script[0], Behaviour) else Program()]
        for spec in self.spec.daemons:
            if spec.daemonize:
                self.scripts[spec.name][:] = [Program(writes="never")]
        self.host.writable, self.host.blind = True, False
        self.host.run(60 * SECOND)
        # Clear the scripted faults of running processes.
        for process in self.host.processes.values():
            if process.alive and process.program.lives is not None:
                self.host.die(process, 9)
        if not self.masters:
            self.start_master()
        for world in self.masters:
            world.steer("start", tuple(self.scripts))  # daemons stopped by a client
        self.host.run(400 * SECOND)
        if not self.masters:  # a control daemon has exited meanwhile
            self.start_master()
            self.host.run(60 * SECOND)

    def check_quiet(self):
        host = self.host
        for name, path in self.smart.items():
            leaves = {process.leaf for process in host.living(path)}
            holders = [
                world for world in self.masters if isinstance(world.supervisor.states[name], Up)
            ]
            assert len(leaves) == 1, self.tail(f"{name} runs in {leaves}")
            assert len(holders) == 1, self.tail(f"{name} is up in {holders}")
            assert host.locks[path] == (holders[0], name), self.tail(f"the lock of {name}")
            state = holders[0].supervisor.states[name]
            main = host.main(path)
            assert main is not None, self.tail(f"{name} has no process")
            assert state.pid == main.pid, self.tail(f"{name} is {main.pid}, not {state.pid}")
            for world in self.masters:
                other = world.supervisor.states[name]
                held = isinstance(other, CheckingPidfile) and other.locked
                assert world is holders[0] or held, self.tail(f"{name} is held")

    def leave(self):
        """The last masters stop; their daemons run on, and the next master finds them."""
        before = {path: self.host.main(path).pid for path in self.smart.values()}
        launches = dict(self.host.launches)
        for world in tuple(self.masters):
            world.terminate(2)
        self.host.run(30 * SECOND)
        for world in self.worlds:
            control = any(spec.control for spec in self.spec.daemons)
            assert world.code in (0, None) or control, self.tail(f"exit code {world.code}")
        assert not self.masters, self.tail("a master is left")
        assert not self.host.locks, self.tail("locks are left")
        notifies = any(spec.notify_pid for spec in self.spec.daemons)
        if notifies:
            return
        assert self.mains() == before, self.tail("a daemon did not survive")
        self.start_master()
        self.host.run(SECOND)
        assert self.mains() == before, self.tail("a daemon was not found")
        assert self.host.launches == launches, self.tail("a second one was started")

    def mains(self):
        return {path: self.host.main(path).pid for path in self.smart.values()}

    def tail(self, text):
        lines = "\n".join(self.host.trace[-120:])
        states = [dict(world.supervisor.states) for world in self.masters]
        return f"seed {self.seed}: {text}\n{lines}\n{states}\n{self.spec.daemons}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 7))
def test_random_history_keeps_the_invariants(seed):
    for number in range(ROUNDS):
        History(seed * 1000 + number).play()


def test_random_history_from_the_chosen_seed_keeps_the_invariants():
    print(f"seed: {SEED}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(1 if IS_REPLAY else ROUNDS):
        History(SEED + number).play()


def test_decisions_do_not_depend_on_the_order_of_sets():
    """Each master hashes strings differently, and so does each replay of a seed."""
    script = (
        "from tests.sim.test_daemon_smart import History\n"
        "for seed in 7, 77, 777: print(*History(seed).play().host.trace, sep='\\n')"
    )
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", script], cwd=ROOT, env=os.environ | {"PYTHONHASHSEED": seed}
        ).splitlines()
        for seed in "12"
    )
    assert first
    assert first == second


class Changes:
    """A master with smart and plain daemons whose configuration changes repeatedly.

    The master runs throughout, so it must itself rediscover any daemon that it has released.
    """

    PATHS = ("/a.pid", "/b.pid", "c.pid", None)

    def __init__(self, seed):
        self.source = source = random.Random(seed)
        self.seed, self.host = seed, SimulatedHost(seed)
        self.daemons = [self.pick(name, path) for name, path in zip("ab", self.PATHS, strict=False)]
        self.scripts = {name: [self.program() for _ in range(source.randrange(9))] for name in "ab"}
        self.world = SimulatedMaster(self.spec(None), seed, self.scripts, host=self.host)

    def pick(self, name, path):
        source = self.source
        smart = {} if path is None else {"pidfile": path, "notify_pid": source.random() < 0.1}
        return daemon(
            name,
            freq=pick(source, 4, 8),
            start_timeout=8 * SECOND,
            stop_timeout=pick(source, 1, 2, 6),
            reload_signal=source.choice([None, 12]),
            **smart,
        )

    def program(self):
        source = self.source
        stops_after = source.choice([0, 0, SECOND, None])
        if source.random() < 0.3:
            return Behaviour(stops_after=stops_after, leaves=source.choice([0, 0, 2]))
        return replace(
            pick_program(source), stops_after=stops_after, writes=source.choice(["right", "half"])
        )

    def spec(self, directory):
        return config(*self.daemons, chdir=directory)

    def change(self, how):
        source = self.source
        paths = source.sample(self.PATHS, 2)
        for index, spec in enumerate(self.daemons):
            if source.random() < 0.6:
                paths[index] = spec.pidfile
        if paths[0] != paths[1] or paths[0] is None:
            self.daemons = [
                self.pick(spec.name, path) for spec, path in zip(self.daemons, paths, strict=True)
            ]
        directory = source.choice([None, "/elsewhere"])
        if how == "apply":
            self.world.apply(self.spec(directory))
        else:
            self.world.next_spec = self.spec(directory)
            self.world.fifo(how)

    def operate(self):
        source, host = self.source, self.host
        path = source.choice([spec.pidfile for spec in self.daemons] + ["/a.pid"]) or "/b.pid"
        operations = (
            (self.change, "r"),
            (self.change, "r"),
            (self.change, "R"),
            (self.change, "apply"),
            (self.world.steer, source.choice(VERBS), (source.choice("ab"),)),
            (self.world.touch, source.choice("ab")),
            (host.kill_main, path),
            (host.kill_main, path, 0),
            (host.kill_any, path),
            (host.upgrade, path, source.choice([0, 0, SECOND])),
            (host.write, path, source.choice([None, None, 0, UNRELATED_PID, DEAD])),
        )
        what, *arguments = source.choice(operations)
        what(*arguments)

    def play(self):
        self.world.boot()
        for _ in range(self.source.randrange(3, 30)):
            self.host.at(pick(self.source, *range(80)), self.operate)
        self.host.run(45 * SECOND)
        for script in self.scripts.values():
            script[:] = [Behaviour(), Program()]
        self.world.fifo("r")  # picks up changes that an earlier apply or reload missed
        self.world.steer("start", ("a", "b"))
        self.host.run(60 * SECOND)
        for spec in self.daemons:  # running processes may still have scripted faults
            self.world.touch(spec.name)
        self.host.run(400 * SECOND)
        self.check()
        return self

    def check(self):
        """Check that each daemon has one instance, with the settings of the last reload."""
        wanted = {spec.name: spec.pidfile for spec in self.daemons}
        states = self.world.supervisor.states
        leaves = [process.leaf for process in self.host.processes.values() if process.alive]
        smart = [path for path in wanted.values() if path is not None]
        assert len(set(leaves)) == len(smart), self.tail("one each")
        assert sorted(self.host.locks) == sorted(smart), self.tail("the locks")
        for name, path in wanted.items():
            assert isinstance(states[name], Up), self.tail(f"{name} is not up")
            run = self.world.live.get(name)
            plain = run is not None and not run.empty
            assert plain == (path is None), self.tail(f"{name} should be at {path}")
            if path is not None:
                assert states[name].pid == self.host.main(path).pid, self.tail(f"{name}")

    def tail(self, text):
        lines = "\n".join(self.host.trace[-120:])
        return f"seed {self.seed}: {text}\n{lines}\n{dict(self.world.supervisor.states)}"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 5))
def test_random_configuration_changes_never_duplicate_a_daemon(seed):
    for number in range(ROUNDS):
        Changes(seed * 1000 + number).play()


def test_random_changes_from_the_chosen_seed_never_duplicate_a_daemon():
    print(f"seed: {SEED}")  # noqa: T201  # shown on failure, and with -rP
    for number in range(1 if IS_REPLAY else ROUNDS):
        Changes(SEED + number).play()
