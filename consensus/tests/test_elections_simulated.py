"""Elections in a simulation with a fake clock, a fake network and clocks that drift:
two nodes never lead at the same time.

Messages are delayed, lost or duplicated at random, voters restart, and leaders are paused.
The tests check what sinks and users observe, not the internal state of the nodes.
"""

import heapq
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest

from meshfold.core.errors import Fenced
from meshfold_consensus.lease_deadline import LeaseDeadline
from meshfold_consensus.lease_table import Busy, LeaseHolder, LeaseTable, Vacant
from meshfold_consensus.timing import LAN, LeaseTiming
from meshfold_consensus.token import Token

pytestmark = pytest.mark.slow

MS = 1_000_000
SEEDS = range(60)
SPAN_NS = 20_000 * MS
NAME = "line-7"


@dataclass
class World:
    """The simulated time and network, and what an observer can see."""

    seed: int
    timing: LeaseTiming = LAN
    now: int = 0
    rng: random.Random = field(init=False)
    events: list[tuple[int, int, Callable[[], None]]] = field(default_factory=list)
    counts: Counter[str] = field(default_factory=Counter)
    _order: int = 0

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)

    def at(self, when: int, call: Callable[[], None]) -> None:
        """Schedule a call."""
        self._order += 1
        heapq.heappush(self.events, (when, self._order, call))

    def send(self, call: Callable[[], None]) -> None:
        """Deliver a message late, twice or not at all."""
        if self.rng.random() < 0.1:
            self.counts["lost"] += 1
            return
        copies = 2 if self.rng.random() < 0.05 else 1
        for _ in range(copies):
            slow = self.rng.random() < 0.05
            self.at(self.now + int(self.rng.uniform(0.1, 900 if slow else 20) * MS), call)

    def run(self) -> None:
        """Run the simulation until the end."""
        while self.events and self.now < SPAN_NS:
            self.now, _, call = heapq.heappop(self.events)
            call()


class Voter:
    """A single voter. Its log survives restarts, but its lease table does not."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.index = 0
        self.saved: tuple[LeaseHolder, int] | None = None
        self.rate = world.rng.uniform(0.996, 1.004)
        self.up = False
        self.table: LeaseTable
        self.life = 0
        self.start()

    def clock(self) -> int:
        """Its own monotonic clock."""
        return int(self.world.now * self.rate)

    def start(self) -> None:
        """Begin a new leadership."""
        self.up = True
        self.life += 1
        self.table = LeaseTable(self.world.timing, self.clock(), capacity=1)

    def stop(self) -> None:
        """Stop the voter, and start it again after a while."""
        self.up = False
        self.world.counts["voter restarts"] += 1
        self.world.at(self.world.now + int(self.world.rng.uniform(1, 400) * MS), self.start)

    def campaign(self, candidate: LeaseHolder, answer: Callable[[Token | Busy], None]) -> None:
        """Handle a campaign. Writing to the log takes time, and the voter may stop during it."""
        if not self.up:
            return
        if self.saved is not None and not self.table.knows(NAME):
            self.table.inherit(NAME, *self.saved)
        outcome = self.table.campaign(NAME, candidate, self.clock())
        if not isinstance(outcome, Vacant):
            self.world.send(lambda: answer(outcome))
            return
        table = self.table

        def written() -> None:
            # The entry is durable whether or not the voter lives to say so.
            self.index += 1
            index = self.index
            self.saved = (candidate, index)
            if self.up and self.table is table:
                token = table.granted(NAME, index, self.clock())
                self.world.send(lambda: answer(token))

        life = self.life
        delay = int(self.world.rng.uniform(0.5, 40) * MS)
        self.world.at(self.world.now + delay, lambda: written() if self.life == life and self.up else None)

    def keep_alive(self, holder_id: str, number: int, answer: Callable[[bool], None]) -> None:
        """Handle one keep-alive."""
        if not self.up:
            return
        if self.saved is not None and not self.table.knows(NAME):
            self.table.inherit(NAME, *self.saved)
        try:
            self.table.keep_alive(NAME, holder_id, number, self.clock())
        except Fenced:
            self.world.send(lambda: answer(False))
        else:
            self.world.send(lambda: answer(True))

    def resign(self, holder_id: str, number: int) -> None:
        """Handle a resignation."""
        if self.up and self.table.resigned(NAME, holder_id, number):
            self.index += 1
            self.saved = None


class Node:
    """A node that leads whenever it can. It has its own clock, and stalls from time to time."""

    def __init__(self, world: World, voter: Voter, name: str) -> None:
        self.world = world
        self.voter = voter
        self.name = name
        self.rate = world.rng.uniform(0.996, 1.004)
        self.claims = 0
        self.claim = LeaseHolder(name, name, "0", world.timing.lease_ms)
        self.deadline: LeaseDeadline | None = None
        self.token: Token | None = None
        self.paused_until = 0
        world.at(world.rng.randrange(200 * MS), self.tick)

    def clock(self) -> int:
        """Its own monotonic clock."""
        return int(self.world.now * self.rate)

    def leads(self) -> bool:
        """Return whether the node believes that it leads."""
        return self.deadline is not None and self.deadline.valid(self.clock())

    def tick(self) -> None:
        """Send a keep-alive or campaign, every 50 ms."""
        rng = self.world.rng
        world = self.world
        if rng.random() < 0.01:
            self.paused_until = world.now + int(rng.uniform(50, 1500) * MS)
            world.counts["pauses"] += 1
        world.at(max(self.paused_until, world.now + 50 * MS), self.tick)
        if world.now < self.paused_until:
            return
        sent = self.clock()
        if self.leads() and rng.random() < 0.01:
            assert self.deadline is not None and self.token is not None
            number = self.token.number
            self.deadline.invalidate()
            world.counts["resignations"] += 1
            world.send(lambda: self.voter.resign(self.name, number))
        elif self.leads():
            assert self.token is not None
            number = self.token.number
            world.send(
                lambda: self.voter.keep_alive(
                    self.name, number, lambda kept: self.on_kept(number, kept, sent)
                )
            )
        else:
            if self.deadline is not None or rng.random() < 0.05:
                self.claims += 1
                self.claim = LeaseHolder(
                    self.name, self.name, f"{self.name}{self.claims}", world.timing.lease_ms
                )
                self.deadline = self.token = None
            claim = self.claim
            world.send(lambda: self.voter.campaign(claim, lambda found: self.on_campaign(claim, found, sent)))

    def on_campaign(self, claim: LeaseHolder, outcome: Token | Busy, sent: int) -> None:
        """Handle the answer to a campaign."""
        if claim != self.claim or self.deadline is not None or isinstance(outcome, Busy):
            return
        deadline = LeaseDeadline(sent_ns=sent, held_ns=self.world.timing.held_ns, now_ns=self.clock())
        if deadline.valid(self.clock()):
            self.deadline = deadline
            self.token = outcome
            self.world.counts["leaderships"] += 1

    def on_kept(self, number: int, kept: bool, sent: int) -> None:
        """Handle the answer to a keep-alive."""
        if self.deadline is None or self.token is None or self.token.number != number:
            return
        if kept:
            self.deadline.answered(sent, self.clock())
        else:
            self.deadline.invalidate()


@pytest.mark.seeds(SEEDS)
def test_never_two_holders_and_tokens_only_rise(seed: int) -> None:
    world = World(seed)
    voter = Voter(world)
    nodes = [Node(world, voter, name) for name in ("a", "b", "c")]
    seen: list[int] = [0]
    by_token: dict[int, str] = {}

    def observe() -> None:
        leaders = [node for node in nodes if node.leads()]
        assert len(leaders) <= 1, f"seed {seed}: {[node.name for node in leaders]} lead at {world.now} ns"
        for node in leaders:
            assert node.token is not None
            assert node.token.number >= seen[-1], f"seed {seed}: token {node.token} after {seen[-1]}"
            assert by_token.setdefault(node.token.number, node.name) == node.name, f"seed {seed}"
            seen.append(node.token.number)
        world.at(world.now + int(world.rng.uniform(0.1, 4) * MS), observe)

    def disturb() -> None:
        if voter.up:
            voter.stop()
        world.at(world.now + int(world.rng.uniform(300, 5000) * MS), disturb)

    world.at(1, observe)
    world.at(1000 * MS, disturb)
    world.run()
    # The run means something only if leadership changed hands under all those faults.
    assert world.counts["leaderships"] >= 5, f"seed {seed}: {world.counts}"
    assert world.counts["lost"] and world.counts["pauses"], f"seed {seed}: {world.counts}"


def test_a_voter_that_forgot_to_extend_would_be_caught() -> None:
    """Checks the simulation itself: without the extension after a restart, it finds two leaders."""

    class Hasty(LeaseTable):
        def inherit(self, name: str, holder: LeaseHolder, number: int) -> None:
            super().inherit(name, holder, number)
            self._leases[name].free_at_ns = 0

    def broken(seed: int) -> bool:
        world = World(seed)
        voter = Voter(world)

        def start() -> None:
            Voter.start(voter)
            voter.table = Hasty(world.timing, voter.clock(), capacity=1)

        voter.start = start  # type: ignore[method-assign]
        nodes = [Node(world, voter, name) for name in ("a", "b", "c")]
        found = [False]

        def observe() -> None:
            found[0] = found[0] or sum(node.leads() for node in nodes) > 1
            world.at(world.now + 2 * MS, observe)

        def disturb() -> None:
            if voter.up:
                voter.stop()
            world.at(world.now + 700 * MS, disturb)

        world.at(1, observe)
        world.at(1000 * MS, disturb)
        world.run()
        return found[0]

    assert any(broken(seed) for seed in SEEDS)
