"""A link journal agrees with dictionaries of bundles, and a crash returns it to its last commit."""

import pickle
import sqlite3
import zlib
from contextlib import closing
from dataclasses import dataclass, field
from functools import cache
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given, note, settings
from hypothesis import strategies as st

from meshfold_mesh.durable.entry import pack, unpack
from meshfold_mesh.durable.reading.home_position import HomeEntry, HomePosition, pack_entries
from meshfold_mesh.sites.messages import Bundle, ChannelOffset
from meshfold_mesh.sites.state import journal
from meshfold_mesh.sites.state.channel import Channel, Statement
from meshfold_mesh.sites.state.journal import LinkJournal
from security.tests.parties import Mesh

pytestmark = pytest.mark.slow

PRUNED_MAX = 2
RUN_MAX = 3
JOINED_MAX = 3
CLOCK_SAVED_MS = 2
MALFORMED = pack([bytes(150)])


@cache
def frames() -> bytes:
    return pack([Mesh().edge.seal().whole()])


@dataclass
class Expected:
    """The model of a channel. `bundles` includes the early ones, and `offsets` the floor."""

    route: str
    latest: bool
    id: bytes = b"first"
    bundles: dict[int, Bundle] = field(default_factory=dict)
    offsets: dict[int, ChannelOffset] = field(default_factory=lambda: {0: ChannelOffset()})
    added_ms: dict[int, int] = field(default_factory=dict)
    #: whether each overtaking bundle is stored, in the order of arrival
    overtaking: dict[int, bool] = field(default_factory=dict)
    runs: list[tuple[int, int]] = field(default_factory=list)
    fragments: bytes = b""
    done: int = 0

    @property
    def floor(self) -> int:
        return min(self.offsets)

    @property
    def head(self) -> int:
        return max(self.offsets)

    def bytes_after(self, after: int = 0) -> int:
        return sum(bundle.size_bytes for number, bundle in self.bundles.items() if number > after)

    def extend_chain(self, now_ms: int) -> None:
        while (number := self.head + 1) in self.bundles:
            self.offsets[number] = self.offsets[number - 1].after(self.bundles[number])
            self.added_ms[number] = now_ms

    def remove(self, last: int) -> None:
        self.bundles = {number: bundle for number, bundle in self.bundles.items() if number > last}
        self.offsets = {number: offset for number, offset in self.offsets.items() if number >= last}
        self.overtaking = {number: stored for number, stored in self.overtaking.items() if number > last}
        self.runs = [run for run in self.runs if run[1] > last]


class Model:
    def __init__(self, random: Random, db: sqlite3.Connection) -> None:
        self.random = random
        self.db = db
        self.real = LinkJournal(db)
        self.channels = [Expected(route, random.random() < 0.2) for route in ("out", "in", "other")]
        for model in self.channels:
            self.real.add_channel(model.route, model.id, outgoing=model.route == "out", latest=model.latest)
        self.real.commit()
        self.saved = pickle.dumps(self.channels)
        self.wall_ms = 10**12
        self.saved_clock_ms = 0
        self.saved_wall_ms = 0
        self.notifications: list[None] = []

    def time_ns(self) -> int:
        return self.wall_ms * 10**6

    def pick(self, *indexes: int) -> tuple[Expected, Channel]:
        index = self.random.choice(indexes or (1, 1, 2))
        return self.channels[index], self.real.channels[index]

    def new_bundle(self) -> Bundle:
        voucher = self.random.choice([b"v"] * 9 + [bytes(600)])
        entries = pack_entries([HomeEntry(HomePosition(self.random.randrange(9)))] * len(unpack(frames())))
        data = self.random.choice([frames()] * 9 + [MALFORMED])
        return Bundle(self.random.randrange(9), voucher, data, entries)

    def crash_and_reopen(self) -> None:
        self.db.rollback()
        self.real = LinkJournal(self.db)
        assert self.db.in_transaction
        self.channels = pickle.loads(self.saved)
        self.now_ms = self.saved_clock_ms
        self.wall_ms += self.random.randint(-50, 50)
        if self.saved_wall_ms:
            assert self.real.now_ms == self.now_ms + max(0, self.wall_ms - self.saved_wall_ms)
        self.real.watchers.append(lambda: self.notifications.append(None))
        self.advance()
        self.expect_commit(has_changed=False)

    def advance(self) -> None:
        origin_ms = self.random.randrange(1000)
        self.real.run_clock(lambda: origin_ms + self.now_ms)
        self.now_ms += self.random.randrange(4)

    def expect_commit(self, *, has_changed: bool) -> None:
        self.notifications.clear()
        changes = self.db.total_changes
        self.real.commit()
        self.saved = pickle.dumps(self.channels)
        assert len(self.notifications) == has_changed
        if has_changed or self.now_ms > self.saved_clock_ms + CLOCK_SAVED_MS:
            self.saved_clock_ms = self.now_ms
            self.saved_wall_ms = self.wall_ms
        else:
            assert self.db.total_changes == changes
        assert self.real.totals.clock_ms == self.saved_clock_ms

    def commit(self) -> None:
        self.send()
        self.expect_commit(has_changed=True)
        self.advance()
        has_changed = self.random.random() < 0.5
        self.real.totals.sent_bytes += has_changed
        self.expect_commit(has_changed=has_changed)

    def send(self) -> None:
        model, channel = self.pick(0)
        bundle = model.bundles[model.head + 1] = self.new_bundle()
        model.extend_chain(self.now_ms)
        self.real.append(channel, bundle)
        channel.open_run.bundles += 1
        if self.random.random() < 0.5:
            model.runs.append((model.head - channel.open_run.bundles + 1, model.head))
            self.real.end_run(channel, channel.open_run.bundles)
            channel.open_run.bundles = 0
        for number in model.bundles:
            run = next((run for run in model.runs if run[0] <= number <= run[1]), None)
            assert self.real.run_of(channel, number) == run

    def damage_and_rechain(self) -> None:
        model, channel = self.pick(0)
        self.db.execute(
            "UPDATE bundles SET mark = ? WHERE channel = 1", (journal._OFFSET.encode(ChannelOffset()),)
        )
        self.real.rechain(channel)
        with pytest.raises(sqlite3.DatabaseError, match="missing"):
            self.real.bundle(channel, model.floor)

    def receive_statement(self) -> None:
        model, channel = self.pick(0, 1)
        head = ChannelOffset(self.random.randint(model.floor, model.head + 1))
        channel.statement = Statement(head=head, since_ms=self.now_ms - self.random.randint(-2, 5))

    def receive(self) -> None:
        model, channel = self.pick()
        for number in self.random.sample(range(model.head + 1, model.head + 5), 2):
            if number not in model.bundles:
                model.bundles[number] = self.new_bundle()
                self.real.hold(channel, number, model.bundles[number])
        self.real.close_up(channel)
        model.extend_chain(self.now_ms)

    def receive_fragment(self) -> None:
        model, channel = self.pick()
        if self.random.random() < 0.4:
            assert self.real.take_fragments(channel) == model.fragments
            model.fragments = b""
        else:
            data = self.random.randbytes(self.random.randint(1, 3))
            self.real.add_fragment(channel, 1, data)
            model.fragments += data
        assert channel.early.begun == (
            bool(model.fragments),
            len(model.fragments),
            zlib.crc32(model.fragments),
        )

    def overtake(self) -> None:
        model, channel = self.pick()
        first = self.random.choice([model.head + 2, *model.bundles])
        run = range(first, first + self.random.choice([1, 1, 2, RUN_MAX, RUN_MAX + 1]))
        self.real.overtake(channel, first, run[-1])
        if len(run) <= RUN_MAX and model.bundles.keys() >= set(run):
            model.overtaking |= {
                number: model.overtaking.get(number, False) for number in run if number > model.done
            }

    def store(self) -> None:
        model, channel = self.pick()
        waiting = [
            number for number in model.offsets if number > model.done and not model.overtaking.get(number)
        ]
        model.done = waiting[0] - 1 if waiting else model.head
        first = next(
            iter([number for number, stored in model.overtaking.items() if not stored] + waiting), None
        )
        assert self.real.unstored(channel) == first
        if first is None:
            return
        voucher = model.bundles[first].voucher
        joinable = {
            number
            for number in waiting
            if model.bundles[number].voucher == voucher and model.bundles[number].frames != MALFORMED
        }
        runs = [range(first, first + length) for length in range(1, JOINED_MAX + 1)]
        run = max(
            (run for run in runs if first == model.done + 1 and joinable >= set(run)),
            key=len,
            default=runs[0],
        )
        parts = [model.bundles[number] for number in run]
        data = b"".join(part.frames for part in parts)
        joined = Bundle(
            sum(part.events for part in parts), voucher, data, b"".join(part.entries for part in parts)
        )
        assert self.real.joined(channel, first) == (run, joined)
        for number in run:
            self.real.stored(channel, number)
            model.done += number == model.done + 1
            if number in model.overtaking:
                model.overtaking[number] = True

    def lose_store(self) -> None:
        model, channel = self.pick()
        channel.entries = [(1, b"digest")]
        self.real.store_again(channel)
        assert not channel.entries
        model.done = model.floor
        model.overtaking = {number: False for number in model.overtaking if number > model.head}

    def skip_gap(self) -> None:
        model, channel = self.pick()
        is_same = self.random.random() < 0.7
        floor = model.head + self.random.randint(1, 3) if is_same else self.random.randrange(model.head + 2)
        skipped = range(model.head + 1, floor + 1) if is_same else ()
        events = sum(model.bundles[number].events for number in skipped if model.overtaking.get(number))
        model.id = model.id if is_same else self.random.randbytes(8)
        model.remove(floor if is_same else 10**6)
        model.offsets = {floor: ChannelOffset(floor, floor, floor * 1000)}
        model.done = floor
        assert self.real.restart(channel, model.id, model.offsets[floor]) == events
        # A write that began before the gap may end now.
        if floor + 1 not in model.bundles:
            self.real.stored(channel, floor + 1)
        self.real.close_up(channel)
        model.extend_chain(self.now_ms)

    def prune(self) -> None:
        model, channel = self.pick(0, 1)
        before_ms = self.random.choice([0, model.added_ms.get(model.floor + 1, 0), self.now_ms + 1])
        kept_after = model.floor + self.random.randrange(4)
        self.real.prune(
            channel, before_ms, max(0, model.bytes_after(kept_after) - model.bytes_after(model.head))
        )
        delivered = channel.theirs.bundles if channel.outgoing else model.done
        for number in list(model.offsets)[1 : 1 + PRUNED_MAX]:
            may_expire = not model.latest and (channel.outgoing or number <= delivered)
            if number <= min(delivered, kept_after) or (may_expire and model.added_ms[number] < before_ms):
                model.remove(number)

    def make_room(self) -> None:
        incoming = self.channels[1:]
        size_bytes = sum(model.bytes_after() for model in incoming)
        excess_bytes, wanted_bytes = self.random.choices([0, 1, 512, 1024, 2000], k=2)
        self.real.make_room(size_bytes - excess_bytes, wanted_bytes)
        while size_bytes - sum(model.bytes_after() for model in incoming) < min(excess_bytes, wanted_bytes):
            if not (stored := [model for model in incoming if model.done > model.floor]):
                break
            largest = max(stored, key=Expected.bytes_after)
            largest.remove(largest.floor + 1)

    def check(self, model: Expected, channel: Channel) -> None:
        assert (channel.floor, channel.head) == (model.offsets[model.floor], model.offsets[model.head])
        assert (channel.id, channel.done, channel.size_bytes) == (model.id, model.done, model.bytes_after())
        for query, expected in (
            ("number FROM bundles", {(number,) for number in model.bundles}),
            ("number, stored FROM overtaking", set(model.overtaking.items())),
            ("low, high FROM runs", {run for run in model.runs if run[0] < run[1]}),
        ):
            assert set(self.db.execute(f"SELECT {query} WHERE channel = ?", (channel.key,))) == expected
        number = self.random.randint(model.floor - 1, model.head + 1)
        assert self.real.contradicts(channel, ChannelOffset(number, 10**6)) == (number in model.offsets)
        assert number not in model.offsets or not self.real.contradicts(channel, model.offsets[number])
        delivered = max(model.floor, channel.theirs.bundles if channel.outgoing else model.done)
        times = [self.now_ms, *(model.added_ms[number] for number in model.offsets if number > delivered)]
        if not channel.outgoing and channel.theirs.bundles > model.head:
            times.append(channel.statement.since_ms)
        assert self.real.lag_ms(channel) == self.now_ms - min(times)

    def run(self) -> None:
        self.crash_and_reopen()
        steps = [self.receive, self.store, self.store, self.overtake, self.prune] * 3
        steps += [self.send, self.commit, self.receive_fragment, self.receive_statement] * 2
        steps += [self.advance, self.lose_store, self.skip_gap, self.make_room, self.damage_and_rechain]
        for step in self.random.choices([*steps, self.crash_and_reopen], k=200):
            note(step.__name__)
            step()
            self.real.check_invariants()
            for model, channel in zip(self.channels, self.real.channels, strict=True):
                self.check(model, channel)
            assert self.real.waiting_bytes() == sum(
                model.bytes_after(model.done) for model in self.channels[1:]
            )


@settings(max_examples=25)
@given(st.integers(0))
def test_a_journal_agrees_with_the_model(seed: int) -> None:
    limits = patch.multiple(
        journal,
        PRUNED_MAX=PRUNED_MAX,
        RUN_MAX=RUN_MAX,
        CLOCK_SAVED_MS=CLOCK_SAVED_MS,
        JOINED_BYTES_MAX=JOINED_MAX * len(frames()),
    )
    with closing(sqlite3.connect(":memory:")) as db, limits:
        model = Model(Random(seed), db)
        with patch.object(journal, "time", model):
            model.run()
