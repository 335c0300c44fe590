"""Random faults and commands for a simulated legion."""

from __future__ import annotations

import random
from dataclasses import replace

from lowsuper.core.base.units import SECOND
from lowsuper.legion.udp.packet import MAX_ACKS
from tests.sim.legion import (
    MS,
    LegionSimulation,
    LowsuperNode,
    NodeConfig,
    Plan,
)


def pick_plan(source):
    size = source.choice([2, 3, 3, 3, 3, 4, 5])
    freq, tolerance = source.choice([(3, 15), (3, 15), (1, 4), (1, 10), (2, 8), (3, 12)])
    highest = source.choice([0, 3, 100])  # 0: equal valors, so the uuid decides
    valors = [source.randint(min(1, highest), highest) or 5 for _ in range(size)]
    if size > 2 and source.random() < 0.2:
        valors[source.randrange(size)] = 0
    longest = (tolerance - 2 * freq) * SECOND - min(SECOND, tolerance * SECOND // 10)
    fits = [fit for fit in (0, SECOND // 4, SECOND, 2 * SECOND, longest) if fit <= longest]
    return Plan(
        kinds="l" * size,
        valors=tuple(valors),
        quorum=size // 2 + 1 if source.random() < 0.85 else source.randint(size // 2 + 1, size),
        freq=freq,
        tolerance=tolerance,
        stop_timeout=source.choice(fits),
        suspension=source.choice([0, 2, 20]) * SECOND,
        skew=source.choice([60, 60, 5]),
        modern=source.random() < 0.5,
        smart=source.random() < 0.5,
        stubborn=source.choice([0.1, 0.5]),
        hook_fails=source.choice([0, 0, 0.3]),
    )


def pick_links(world, source):
    """Choose the network quality from the seed."""
    kind = source.randrange(4)
    for link in world.links.values():
        link.delay = source.choice([0, MS, 20 * MS, 200 * MS] if kind else [MS])
        link.jitter = source.choice([MS, 50 * MS, SECOND] if kind > 1 else [MS])
        link.loss = source.choice([0, 0.05, 0.3] if kind > 1 else [0])
        link.twice = source.choice([0, 0.1, 0.5] if kind > 2 else [0])
        link.late = source.choice([SECOND, 2 * world.plan.tolerance * SECOND])


class Chaos:
    """Random fault injection."""

    def __init__(self, world, source):
        self.world, self.source = world, source
        self.tolerance = world.plan.tolerance * SECOND
        self.over = False
        self.faults = (
            *(self.crash, self.quit, self.kill_agent, self.stop_agent, self.stop_master),
            *(self.suspend, self.cut_one_way, self.cut, self.split, self.split, self.heal),
            *(self.jump, self.end_daemon, self.replay, self.replace_link),
        )

    def schedule(self, number, within):
        for _ in range(number):
            fault = self.source.choice(self.faults)
            self.world.at(self.source.randrange(within), self._strike, fault)

    def _strike(self, fault):
        if not self.over:
            fault()

    def pick(self):
        """Return a node, more often than not the one whose daemon runs."""
        if self.world.running and self.source.random() < 0.5:
            return self.world.nodes[self.source.choice(list(self.world.running))]
        return self.source.choice(self.world.nodes)

    def spell(self):
        """Return a random duration."""
        return self.source.choice(
            [SECOND // 2, self.tolerance // 2, self.source.randrange(1, 2 * self.tolerance)]
        )

    def crash(self):
        node = self.pick()
        if not node.suspended:
            node.crash()
            self.world.at(self.spell(), node.start)

    def quit(self):
        node = self.pick()
        if not node.suspended:
            node.quit()
            self.world.at(self.spell() + 3 * SECOND, node.start)

    def kill_agent(self):
        node = self.pick()
        if isinstance(node, LowsuperNode) and not node.suspended:
            node.kill_agent()

    def stop_agent(self):
        node = self.pick()
        if isinstance(node, LowsuperNode) and not node.suspended:
            node.stop_agent()
            self.world.at(self.spell(), node.continue_agent)

    def stop_master(self):
        node = self.pick()
        if isinstance(node, LowsuperNode) and not node.suspended:
            node.stop_master()
            self.world.at(self.spell(), node.continue_master)

    def suspend(self):
        node = self.pick()
        node.suspend()
        self.world.at(self.spell(), node.resume)

    def cut_one_way(self):
        a, b = self.source.choice(list(self.world.links))
        self.world.cut(a, b)
        self.world.at(self.spell(), self.world.join, a, b)

    def cut(self):
        a, b = self.source.choice(list(self.world.links))
        for way in ((a, b), (b, a)):
            self.world.cut(*way)
            self.world.at(self.spell(), self.world.join, *way)

    def split(self):
        size = len(self.world.nodes)
        self.world.split(self.source.sample(range(size), self.source.randrange(1, size)))
        self.world.at(self.spell(), self.world.heal)

    def replace_link(self):
        self.pick().replace_link()

    def heal(self):
        self.world.heal()

    def jump(self):
        self.pick().clock.ahead += self.source.choice([-200, -20, -1, 1, 20, 200, 4000]) * SECOND

    def end_daemon(self):
        for number in list(self.world.running):
            node = self.world.nodes[number]
            if isinstance(node, LowsuperNode):
                node.end_daemon()

    def replay(self):
        """Replay old packets to a node, in any order."""
        if self.world.wire:
            node = self.source.choice(self.world.nodes)
            for packet in self.source.choices(self.world.wire, k=30):
                self.world.at(self.source.randrange(SECOND), node.receive, packet)


class Operator(Chaos):
    """Random fault injection during a rolling configuration change."""

    def __init__(self, world, source):
        super().__init__(world, source)
        self.faults += (self.change_secret, self.change_quorum, self.change_nodes) * 3
        self.secret = 0

    def write(self, delay, **changes):
        """Change and reload the configuration of each node in turn."""
        for node in self.world.nodes:
            delay += self.source.choice([0, SECOND, self.tolerance])
            self.world.at(delay, self.write_one, node, changes)
        return delay + self.tolerance

    def write_one(self, node, changes):
        if not self.over:
            node.written = replace(node.written, **changes)
            node.reload()

    def change_secret(self):
        old, self.secret = self.secret, self.secret + 1
        both = frozenset([old, self.secret])
        delay = self.write(0, takes=both)
        delay = self.write(delay, secret=self.secret)
        self.write(delay, takes=frozenset([self.secret]))

    def change_quorum(self):
        """Change the quorum one file at a time, as an operator does before adding nodes."""
        size = len(self.world.nodes)
        self.write(0, quorum=self.source.randint(self.world.plan.quorum, size))

    def change_nodes(self):
        """Omit a node from the list."""
        nodes = self.world.nodes
        known = frozenset(self.source.sample(range(len(nodes)), len(nodes) - 1))
        self.write_one(self.source.choice(nodes), {"sends_to": known})


def calm(world):
    """Clear all faults."""
    for node in world.nodes:
        node.written = NodeConfig()
        if isinstance(node, LowsuperNode):
            node.reload()
    world.heal()
    for link in world.links.values():
        link.delay, link.jitter, link.loss, link.twice = MS, MS, 0, 0
    for node in world.nodes:
        node.clock.ahead = 0
        node.resume()
        if isinstance(node, LowsuperNode):
            node.hook_fails = 0
            node.continue_agent()
            node.continue_master()
        node.start()


def settle(world):
    """Return the maximum time to elect a single lord after the last fault."""
    plan = world.plan
    slack = 4 * plan.freq * SECOND + 2 * SECOND
    return 2 * plan.tolerance * SECOND + 2 * plan.stop_timeout + plan.suspension + slack


def play(seed, kind=Chaos):
    """Run one scenario and return the world."""
    source = random.Random(seed)
    plan = pick_plan(source)
    world = LegionSimulation(plan, seed)
    pick_links(world, source)
    world.start_all(source.choice([0, SECOND, plan.tolerance * SECOND]))
    tolerance = plan.tolerance * SECOND
    chaos = kind(world, source)
    chaos.schedule(source.choice([3, 8, 20]), source.choice([4, 8]) * tolerance)
    world.run(source.choice([4, 8]) * tolerance)
    chaos.over = True
    check_safety(world)
    if source.random() < 0.5:
        check_recovers(world)
    return world


def check_safety(world):
    assert not world.overlaps, world.format_trace()
    check_bounds(world)


def check_bounds(world):
    for node in world.nodes:
        if isinstance(node, LowsuperNode):
            assert len(node.node.members) <= MAX_ACKS
            assert len(node.node.tombstones) <= MAX_ACKS
            assert len(node.node.sent) <= 1024
    # A node that does nothing but wake up would be a busy loop.
    assert world.steps < 100 + len(world.nodes) ** 2 * 40 * (world.time / SECOND), (
        world.format_trace()
    )


def check_recovers(world):
    calm(world)
    for node in world.nodes:  # nodes that were shutting down restart too
        world.at(world.plan.stop_timeout + 4 * SECOND, node.start)
    end = world.time + settle(world) + world.plan.stop_timeout + 4 * SECOND
    since = world.time
    world.run(end - since, lambda: world.running)
    world.nobody = world.time - since, end - since
    world.run(end - world.time)
    lords = [node.number for node in world.nodes if node.is_lord]
    assert len(lords) == 1, world.format_trace()
    assert list(world.running) == lords, world.format_trace()
    world.run(2 * world.plan.tolerance * SECOND)
    assert list(world.running) == lords, world.format_trace()
    assert world.running[lords[0]] < world.time - 2 * world.plan.tolerance * SECOND, (
        world.format_trace()
    )
    check_safety(world)
