"""Elections agree with a model through failed writes, concurrent requests, new terms and crashes."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from random import Random
from typing import cast
from unittest.mock import patch

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st

from meshfold_consensus import elections
from meshfold_consensus.elections import PREFIX, Elections
from meshfold_consensus.lease_deadline import LeaseDeadline
from meshfold_consensus.lease_table import BARRED_NS, Busy, Leadership, LeaseHolder
from meshfold_consensus.timing import LAN
from meshfold_consensus.token import Token
from meshfold_core.errors import Fenced, NoQuorum, NotLeader, QueueFull, WiringError
from meshfold_core.ports.control_log import ControlLog, LogStatus, Versioned

pytestmark = pytest.mark.slow

NAMES = "wxyz"
TOTAL_MAX = 3
EACH_MAX = 2
HOLDERS = [
    LeaseHolder("aa", "a", "1", 300),
    LeaseHolder("aa", "a", "2", 300),
    LeaseHolder("bb", "b", "1", 600),
]


class MemoryLog:
    """A control log that lets the test act while a grant is written, and decide the outcome."""

    def __init__(self, during_write: Callable[[], Awaitable[str]]) -> None:
        self.during_write = during_write
        self.values: dict[str, Versioned] = {}
        self.index = 0
        self.term = 1
        #: whether a new term begins while a snapshot is read
        self.loses_term = False
        self.leader: str | None = "me"

    def status(self) -> LogStatus:
        return LogStatus("control", self.leader, self.term, self.index, ("me", "other"), "me")

    async def get(self, key: str) -> Versioned | None:
        assert self.leader == "me"
        return self.values.get(key)

    async def snapshot(self, prefix: str) -> dict[str, Versioned]:
        self.term += self.loses_term
        return dict(sorted(self.values.items()))

    async def delete(self, key: str) -> None:
        del self.values[key]

    async def compare_and_set(self, key: str, value: bytes, version: int) -> int | None:
        assert version == (self.values[key].version if key in self.values else 0)
        outcome = await self.during_write()
        if outcome == "conflict":
            return None
        if outcome != "lost":
            self.index += 1
            self.values[key] = Versioned(value, self.index)
        if outcome in ("lost", "unconfirmed"):
            raise NoQuorum("the write has timed out")
        self.term += outcome == "new term"
        return self.index


@dataclass
class Lease:
    holder: LeaseHolder
    number: int
    end_ns: int = 0
    is_stepping_down: bool = False


class Model:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.now_ns = 0
        self.log = MemoryLog(self.during_write)
        self.leases: dict[str, Lease] = {}
        self.barred: dict[str, tuple[str, int]] = {}
        self.pending: dict[str, LeaseHolder] = {}
        self.has_quorum = True
        self.outcome = ""

    def now(self) -> tuple[int, int]:
        return 0, self.now_ns

    def begin_term(self) -> None:
        self.since_ns = self.now_ns
        self.barred.clear()
        for name in self.leases:
            self.reload(name)

    def reload(self, name: str) -> None:
        if lease := self.leases.get(name):
            lease.end_ns = self.since_ns + LAN.lasting(lease.holder.lease_ms).inherited_ns
            lease.is_stepping_down = False

    def renewed_ns(self, holder: LeaseHolder) -> int:
        return self.now_ns + LAN.lasting(holder.lease_ms).kept_ns

    def leadership(self, name: str) -> Leadership | None:
        if (lease := self.leases.get(name)) and self.now_ns < lease.end_ns:
            return Leadership(Token(name, lease.number), lease.holder.name, lease.holder.id)
        return None

    def busy(self, leader: str, until_ns: int) -> Busy:
        return Busy(leader, sorted([20, (until_ns - self.now_ns) // 10**6 + 1, 250])[1])

    async def crash_and_reopen(self, name: str) -> None:
        self.real = Elections(cast("ControlLog", self.log), self, has_leader_lease=lambda: self.has_quorum)
        self.begin_term()

    async def lose_leadership(self, name: str) -> None:
        for leader, error in (("other", NotLeader), (None, NoQuorum), ("me", NoQuorum)):
            self.log.leader = leader
            self.has_quorum = leader != "me"
            with pytest.raises(error):
                await self.real.current(name)
        self.has_quorum = True
        self.log.term += 1
        self.begin_term()
        assert await self.real.current(name) == self.leadership(name)

    async def advance(self, name: str) -> None:
        ends = [self.now_ns + 10**8, self.barred.get(name, ("", 0))[1]]
        ends += [self.leases[name].end_ns] * 2 if name in self.leases else []
        self.now_ns = max(self.now_ns, self.random.choice(ends) - self.random.choice([0, 0, 1, 10**8]))

    async def campaign(self, name: str) -> None:
        holder = self.random.choice(HOLDERS)
        lease = self.leases.get(name)
        barred, until_ns = self.barred.get(name, ("", 0))
        expected: Busy | Token
        if name in self.pending:
            expected = Busy(self.pending[name].name, 20)
        elif lease and lease.holder == holder and not lease.is_stepping_down:
            lease.end_ns = self.renewed_ns(holder)
            expected = Token(name, lease.number)
        elif lease and self.now_ns < lease.end_ns:
            expected = self.busy(lease.holder.name, lease.end_ns)
        elif barred == holder.id and self.now_ns < until_ns:
            expected = self.busy("", until_ns)
        else:
            await self.campaign_for_free_lease(name, holder)
            return
        assert await self.real.campaign(name, holder) == expected

    async def campaign_for_free_lease(self, name: str, holder: LeaseHolder) -> None:
        own = [key for key, lease in self.leases.items() if lease.holder.name == holder.name]
        is_full = name not in self.leases and (len(own) >= EACH_MAX or len(self.leases) >= TOTAL_MAX)
        expired = {key for key in (own if len(own) >= EACH_MAX else self.leases) if not self.leadership(key)}
        if is_full and self.random.random() < 0.1:
            with patch.object(self.log, "loses_term", True), pytest.raises(NoQuorum):
                await self.real.campaign(name, holder)
            self.begin_term()
            return
        if is_full and not expired:
            with pytest.raises(QueueFull):
                await self.real.campaign(name, holder)
            return
        await self.grant(name, holder)
        evicted = {key for key in self.leases if PREFIX + key not in self.log.values}
        assert len(evicted) == is_full and evicted <= expired
        for key in evicted:
            del self.leases[key]

    async def grant(self, name: str, holder: LeaseHolder) -> None:
        self.outcome = self.random.choice(["lost", "unconfirmed", "conflict", "new term", *["written"] * 8])
        self.pending[name] = holder
        if self.outcome in ("lost", "unconfirmed"):
            with pytest.raises(NoQuorum):
                await self.real.campaign(name, holder)
        else:
            won = Token(name, self.log.index + 1)
            expected = won if self.outcome == "written" else Busy("", LAN.keep_alive_ms)
            assert await self.real.campaign(name, holder) == expected
        del self.pending[name]
        if self.outcome not in ("lost", "conflict"):
            self.leases[name] = Lease(holder, self.log.index, self.renewed_ns(holder))
        if self.outcome == "written":
            self.barred.pop(name, None)
        elif self.outcome == "new term":
            self.begin_term()
        else:
            self.reload(name)

    async def during_write(self) -> str:
        (name,) = self.pending
        await self.random.choice([self.campaign, self.keep_alive, self.resign])(name)
        assert self.real._table.knows(name) and name not in self.real._table.idle(self.now_ns)
        return self.outcome

    def request(self, name: str) -> tuple[str, int, bool]:
        """Return the holder and the token of a request, and whether they are those of the lease."""
        lease = self.leases.get(name, Lease(HOLDERS[0], 1))
        right = lease.holder.id, lease.number
        sent = self.random.choice([right, right, ("cc", lease.number), (lease.holder.id, lease.number - 1)])
        return *sent, sent == right and name in self.leases and name not in self.pending

    async def keep_alive(self, name: str) -> None:
        holder_id, number, is_held = self.request(name)
        lease = self.leases.get(name)
        if lease and is_held and not lease.is_stepping_down:
            await self.real.keep_alive(name, holder_id, number)
            lease.end_ns = max(lease.end_ns, self.renewed_ns(lease.holder))
        else:
            with pytest.raises(Fenced) as raised:
                await self.real.keep_alive(name, holder_id, number)
            assert raised.value.highest == (lease.number if lease else 0)

    async def resign(self, name: str) -> None:
        holder_id, number, is_held = self.request(name)
        assert await self.real.resign(name, holder_id, number) is is_held
        if is_held:
            del self.leases[name]

    async def step_down(self, name: str) -> None:
        assert await self.real.step_down(name) == self.leadership(name)
        if self.leadership(name):
            lease = self.leases[name]
            self.leases[name] = replace(lease, is_stepping_down=True)
            self.barred[name] = lease.holder.id, lease.end_ns + BARRED_NS
            assert self.real._table._barred == {
                key: bar for key, bar in self.barred.items() if bar[1] > self.now_ns
            }

    async def list_leaders(self, name: str) -> None:
        assert await self.real.all() == list(filter(None, map(self.leadership, NAMES)))

    async def run(self) -> None:
        await self.crash_and_reopen("")
        with pytest.raises(WiringError):
            await self.real.current("")
        steps = [self.campaign] * 3 + [self.advance] * 2
        steps += [self.keep_alive, self.resign, self.step_down, self.list_leaders]
        for step in self.random.choices([*steps * 4, self.crash_and_reopen, self.lose_leadership], k=300):
            name = self.random.choice(NAMES)
            note(f"{step.__name__} {name}")
            await step(name)
            self.real._table.check_invariants()
            assert self.log.values.keys() == {PREFIX + name for name in self.leases}
            assert set(filter(self.real._table.knows, NAMES)) <= self.leases.keys()


@settings(max_examples=30)
@given(st.integers(0))
def test_elections_agree_with_the_model(seed: int) -> None:
    with patch.multiple(elections, ELECTIONS_MAX=TOTAL_MAX, ELECTIONS_EACH_MAX=EACH_MAX):
        asyncio.run(Model(Random(seed)).run())


@given(st.integers(1, 6), st.lists(st.tuples(st.integers(0, 4), st.integers(0, 4))))
def test_a_holder_acts_until_its_first_gap_between_renewals(
    now: int, responses: list[tuple[int, int]]
) -> None:
    deadline = LeaseDeadline(sent_ns=1, held_ns=4, now_ns=now)
    covered = set(range(5))
    assert deadline.valid(0) == (now in covered)
    for wait, delay in responses:
        now += wait
        deadline.answered(now - delay, now)
        if now in covered:
            covered.update(range(now - delay + 4))
        assert deadline.valid(now) == deadline.valid(0) == (now in covered)
        assert deadline.end_ns == len(covered)
    deadline.invalidate()
    assert not deadline.valid(0)
