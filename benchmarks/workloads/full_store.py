"""A full store: a million entries on the routes of 1,000 devices, which expire while results stay.

The fleet has a stream of its own. At first that also has a table, so the entries expire by exact subjects,
as they do if the results share their stream. Then the table is removed.

A thousand nodes do not fit on a small machine, so one node writes all routes, without an outbox. The entries
have valid labels and random contents, which neither the broker nor the voter reads. The benchmark sets the
time by which entries expire, so that the store is equally full on a machine of any speed.
"""

import asyncio
import os
import sys
import time
from typing import Final

import meshfold as mf
from benchmarks.workloads.bench import WAIT_S, Bench, Comparison, Member, Role, instances, on_the_beat
from benchmarks.workloads.kiln import Reading
from meshfold_consensus.raft_log import RaftLog
from meshfold_mesh.durable import DurableLog, Retention
from meshfold_mesh.durable.entry import EntryRows, pack
from meshfold_mesh.protocol.purge import DURABLE_PURGE, PurgeRequest
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.voter.store.catalog.counted_messages import PARTS
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.ledger.ledger import Ledger
from meshfold_mesh.voter.store.monitor import scrubber

__all__ = ("measure",)

RULES: Final = """
[streams]
fleet = ["plant/>"]

[roles.fleet]
store = "2GB"

[nodes]
fleet = ["plant"]
"""
TABLE: Final = mf.route("plant/kiln/limits", float, retention="30d")
RESULTS: Final = mf.route("shared/kiln/results", float, retention="30d")
#: With its subject and headers, it has the size of an entry of the workload `fleet`.
ENTRY: Final = pack([os.urandom(396)])
#: Entries a second on each route, while the store is filled.
FILL_HZ: Final = 3
POLL_S: Final = 0.5


class Fleet(Member):
    """Writes the routes of all devices, the table and the results."""

    async def open(self, devices: int, age_s: float) -> None:
        self.routes = [mf.route(f"plant/m-{n}/readings", Reading, retention="7d") for n in range(devices)]
        self.row = 0
        shared = self.node.bridge.share(TABLE)
        await self.node.publish(TABLE, 900.0, until="broker", timeout=WAIT_S)
        await shared.close()
        (self.log,) = instances(DurableLog)
        self.declared = [
            await self.log.declare(route, "at_least_once", Retention(age_s)) for route in self.routes
        ]

    async def _store_round(self) -> None:
        self.row += 1
        now_ms = time.time_ns() // 10**6
        rows = EntryRows(self.row, self.row, 1, now_ms, now_ms)
        await asyncio.gather(
            *(
                self.log.entry_store.store(route, ENTRY, 1, declared, rows=rows)
                for route, declared in zip(self.routes, self.declared, strict=True)
            )
        )
        await self.node.publish(RESULTS, float(self.row))

    async def send(self, rounds: int, hertz: float) -> None:
        await on_the_beat(hertz, rounds / hertz, lambda _: self._store_round())


class Voter(Member):
    """The voter, with a view of the fleet's stream."""

    def open(self) -> None:
        (self.log,) = instances(RaftLog)
        (self.ledger,) = (ledger for ledger in instances(Ledger) if TABLE.address in ledger.routes)
        self.stream = next(stream for stream in instances(StoreStream) if stream.alias == "fleet")
        self.now_ns = 0
        vars(self.ledger)["_expiry_ns"] = lambda: self.now_ns

    async def stored(self) -> tuple[int, int, int]:
        """Return the messages and the bytes in the stream, and how many messages were removed."""
        info = await self.stream.info(self.ledger.head.stream)
        return info.state.messages, info.state.size_bytes, info.removed

    async def catch_up(self) -> None:
        last_seq = (await self.stream.info(self.ledger.head.stream)).state.last_seq
        while self.ledger.counted.seq < last_seq:  # noqa: ASYNC110 - counting has no event
            await asyncio.sleep(POLL_S)

    async def expire_span(self) -> int:
        """Let the oldest span of each device expire. Return how many messages were removed."""
        *_, before = await self.stored()
        address = next(address for address in self.ledger.routes if address != TABLE.address)
        age_ns = int((self.ledger.routes[address].retention.age_s or 0) * 1e9)
        usage = self.ledger.usage(address)
        oldest = usage.messages.spans[0]
        self.now_ns = oldest.last_ns + age_ns + age_ns // PARTS
        pending = vars(self.ledger.purger)["_floors"]
        while pending or usage.index.subjects_below(oldest.last_seq + 1):  # noqa: ASYNC110 - nor has expiry
            await asyncio.sleep(POLL_S)
        return (await self.stored())[2] - before

    def records(self) -> int:
        return max(saved.version for saved in self.log.state.values.values())

    async def scrub(self) -> None:
        vars(scrubber)["TURN_S"] = 0.0
        (found,) = (item for item in instances(scrubber.Scrubber) if self.stream in vars(item).values())
        if not await found.are_readable(self.ledger, list(self.ledger.routes)) or self.ledger.head.losses:
            raise AssertionError("the store has lost entries")


class Operator(Member):
    async def apply(self) -> None:
        await self.node.admin.query(RULES_APPLY, RulesText(RULES), timeout=WAIT_S)

    async def remove_table(self) -> None:
        await self.node.admin.query(DURABLE_PURGE, PurgeRequest(TABLE.address), timeout=WAIT_S)


def _expiry_us(bench: Bench, voter: Role, label: str, spans: int) -> float:
    """Return the broker's CPU time for each expired message, including what it uses while idle."""
    sys.stderr.write(f"{label}: the stream has {voter.call('stored')[0]:,} messages\n")
    with bench.measuring(label) as usage:
        removed: int = sum(voter.call("expire_span") for _ in range(spans))
    sys.stderr.write(f"{label}: {removed:,} have expired\n")
    return usage.processor_s["broker"] / removed * 1e6


def measure(*, quick: bool) -> list[Comparison]:
    """Fill the store, let it expire in both ways, write while it expires, and scrub it."""
    # The voter also saves a copy of each usage every five minutes, so that is the shortest fair period.
    devices, rounds, steady_s = (20, 64, 3) if quick else (1000, 1000, 300)
    backlog = rounds // 16
    with Bench() as bench:
        bench.mesh(voter=Voter)
        voter = bench.voter
        operator = bench.member("operator", Operator)
        operator.call("apply")
        fleet = bench.member("plant", Fleet)
        fleet.call("open", devices, rounds / FILL_HZ)
        voter.call("open")
        sys.stderr.write(
            f"storing {devices * rounds:,} entries, which takes at least {rounds // FILL_HZ} s\n"
        )
        fleet.call("send", backlog, FILL_HZ)
        voter.call("catch_up")
        with bench.paused("hub"), bench.measuring("store") as storing:
            fleet.call("send", backlog, 100)
        with bench.measuring("backlog") as counting:
            voter.call("catch_up")
        fleet.call("send", rounds - 2 * backlog, FILL_HZ)
        voter.call("catch_up")

        # The first span is shorter than the others.
        voter.call("expire_span")
        exact_us = _expiry_us(bench, voter, "exact-subjects", 1)
        operator.call("remove_table")
        unfiltered_us = _expiry_us(bench, voter, "no-filter", 3)

        records = voter.call("records")
        with bench.measuring("steady") as steady:
            fleet.begin("send", steady_s, 1)
            for _ in range(max(1, steady_s // 40)):
                voter.call("expire_span")
            fleet.result()
        records = voter.call("records") - records

        with bench.measuring("scrub") as scrubbing:
            voter.call("scrub")
        _, stored_bytes, _ = voter.call("stored")

    store_us = storing.processor_s["broker"] / (devices * backlog) * 1e6
    return [
        Comparison("full store: expiry with one retention", "µs/entry", unfiltered_us, "storing", store_us),
        Comparison("full store: expiry beside a table", "µs/entry", exact_us, "storing", store_us),
        Comparison(
            "full store: a scrub reads", "MB", scrubbing.broker_bytes / 1e6, "stored", stored_bytes / 1e6
        ),
        Comparison("full store: Raft records of a route", "/minute", records / devices / steady.seconds * 60),
        *(
            Comparison(f"full store: the {role}, {case}", "µs/entry", usage.processor_s[name] / count * 1e6)
            for case, usage, count in (
                ("counting a backlog", counting, devices * backlog),
                ("writing and expiring", steady, devices * steady_s),
            )
            for role, name in (("voter", "hub"), ("broker", "broker"))
        ),
    ]
