"""Publishes the readings of one source, and saves its offset atomically with them.

Invariant: one transaction contains the events of a group of readings on all three routes, their offset, and
their ids. None of those events is sent before the transaction commits.

The actors of a gateway are not part of it, but read the outbox as a consumer. Otherwise each read would write
their states, and a retry would stall the source.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, Unpack

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, QueueFull, WiringError, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.ports.connectors import REASON_CHARS_MAX, Reading, Readings
from meshfold_core.record_codec import Codec
from meshfold_core.text import encodable
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.quality_tracker import TAGS_MAX, QualityChange, QualityTracker
from meshfold_mesh.connectors.read_progress import ReadProgress
from meshfold_mesh.connectors.reading_run import ReadingRun
from meshfold_mesh.connectors.recent_ids import RecentIds
from meshfold_mesh.connectors.side_routes import Quality, RefusedRecord, quality_route, refused_route
from meshfold_mesh.connectors.source_origins import KEY_BYTES_MAX, SourceOrigins, is_valid_key
from meshfold_mesh.connectors.source_outages import SourceOutages
from meshfold_mesh.connectors.source_repeats import SourceRepeats
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.earlier_runs import EarlierRuns
from meshfold_mesh.durable.writing.outage import outage_reports
from meshfold_mesh.durable.writing.outgoing import DurablePublisher

__all__ = ("SourceStore",)

#: A value must fit into a frame. A larger one would be dropped after its source has acknowledged it.
VALUE_BYTES_MAX: Final = 512 * 1024
PAYLOAD_BYTES_MAX: Final = 256 * 1024
_NUMBERS: Final = (float, int)
_INVALID_KEY: Final = f"its key is not a printable string of at most {KEY_BYTES_MAX} bytes"
_INVALID: Final = (MeshfoldError, ValueError, TypeError, OverflowError)
_GOOD_TAGS: Final = Codec("source.good_tags", list[str | None])


class _SavedSource(msgspec.Struct, array_like=True):
    offset: bytes | None = None
    #: when the last readings were saved; 0 before the first
    read_ns: int = 0
    #: see `SourceRepeats`
    caught_up_ns: int = 0
    has_read: bool = False


_SOURCE: Final = Codec("source.state", _SavedSource)


class SourceStore:
    """The saved state of a source.

    :param shares: the publishers of its route and of the two companion routes
    :param tally: counts the readings that were `published`, `repeated`, `refused` or `not_good`
    :param earlier: if the source may deliver readings again that the broker has
    :param taken_keys: by key, the other node that publishes it
    """

    def __init__(
        self,
        *,
        graph: Graph,
        committer: Committer,
        shares: Sequence[DurablePublisher],
        options: SourceOptions,
        tally: Counter[str],
        progress: ReadProgress,
        earlier: EarlierRuns | None,
        taken_keys: Mapping[str, str],
    ) -> None:
        self._taken_keys = taken_keys
        self._progress = progress
        self._graph = graph
        self._committer = committer
        # All sources lock the publishers in the same order, to avoid deadlocks.
        self._shares = sorted(shares, key=lambda share: share.route.address)
        self._attributions = {share.route.address: share.attribution for share in shares}
        self.share = shares[0]
        self._options = options
        self._tally = tally
        self._quality = quality_route(options.route)
        self._refused = refused_route(options.route)
        self._key = f"source/{options.route.address}/{options.name}"
        self._saved = _SavedSource()
        self._ids = RecentIds("", options.ids_max, ())
        self.qualities = QualityTracker(follows_good=False)
        self.last_rejection = ""
        self._valid_keys: set[str | None] = set()
        self._origins = SourceOrigins(options, self.share, progress)
        self._repeats = None if earlier is None else SourceRepeats(options.name, earlier, self._origins.gaps)
        self._origins.writer.replays = earlier is not None
        # After a crash, a row that was sent and not written would look like one that a restore has lost.
        self.share.outbox.send_early = False
        self.number = self._origins.writer.source
        self._outages = SourceOutages(self.share.reporter, self.number, replays=True)

    @property
    def offset(self) -> bytes | None:
        """The offset of the last readings."""
        return self._saved.offset

    @property
    def read_ns(self) -> int:
        """When readings were last saved in any run, or 0 if never."""
        return self._saved.read_ns

    async def open(self, *, replays: bool) -> None:
        """Load the saved state, including writes by a run in this process that has just ended.

        It raises the errors of `LocalStore`.
        """
        store = self._committer.store
        async with self._holding():
            pass
        await self._committer.wait_for_writes()
        self._saved = _SavedSource()
        if value := await store.get(self._key):
            self._saved = _SOURCE.decode(value)
        prefix = f"{self._key}/ids/"
        self._ids = RecentIds(prefix, self._options.ids_max, await store.scan(prefix))
        outages = await store.get(f"{self._key}/outages")
        self._outages = SourceOutages(self.share.reporter, self.number, replays=replays, saved=outages)
        follows_good = not replays or self._options.silent_s is not None
        good = await store.get(f"{self._key}/good") if follows_good else None
        tags = _GOOD_TAGS.decode(good) if good else []
        self.qualities = QualityTracker(follows_good=follows_good, good=tags)
        if self._repeats is not None:
            self._repeats.caught_up_ns = self._saved.caught_up_ns
            self._repeats.elected_ns = SystemClock.wall_ns() if self._options.failover else 0

    async def prepare(self, readings: Readings, scope: Scope) -> None:
        """Wait until it knows which of the readings earlier runs have stored."""
        if self._repeats is not None:
            await self._repeats.prepare(readings, scope)

    async def save(self, readings: Readings, *, is_stamped: bool = False) -> None:
        """Publish readings, and wait without a timeout until they are on disk.

        :param is_stamped: whether their times are from this node's clock
        :raises WiringError: if the program has closed the bridge of one of the source's routes
        :raises GrantRevoked: if the node was retired. The peer then keeps the readings
        """
        self.share.require_member()
        self._origins.is_stamping = is_stamped
        await poll_until(
            lambda: all(
                share.state == "closed" or (share.outbox.is_open and share.writer.can_seal)
                for share in self._shares
            )
        )
        await (await self._submit(readings, ())).wait()

    async def save_offset(self, offset: bytes) -> None:
        """See `Setup.save_offset`."""
        # A transaction of the last connection may still be running.
        async with self._holding():
            self._saved.offset = offset
            written = self._committer.write((), {self._key: _SOURCE.encode(self._saved)})
        await written.wait()

    async def lose_all(self, reason: str) -> None:
        """Record that the source measures nothing. That is saved with the next transaction."""
        if self.read_ns:
            await poll_until(lambda: self.share.state == "closed" or self.share.outbox.is_open)
            self._outages.begin_all(self.qualities.tags, None)
        since_ns = self.read_ns + 1 if self.read_ns else SystemClock.wall_ns()
        await self._save_changes(self.qualities.lose_all(reason, since_ns))

    async def lose_silent(self, before_s: float, reason: str) -> None:
        """Like `lose_all`, for the tags whose last reading was before a time of the event loop."""
        changes = self.qualities.lose_silent(before_s, reason, SystemClock.wall_ns())
        for change in changes if self.share.outbox.is_open else ():
            self._outages.begin(change.key, None, self._origins.latest_ns)
        await self._save_changes(changes)

    async def _save_changes(self, changes: Sequence[QualityChange]) -> None:
        if changes and self._closed_share() is None:
            await self._submit(None, changes)

    async def end_backlog(self) -> None:
        """State that the source has caught up, if a pause shows that."""
        if self._repeats is not None and self._progress.has_ended_replay:
            self._repeats.record_caught_up(SystemClock.wall_ns())
        if self._origins.has_caught_up and self._closed_share() is None:
            await self._submit(None, ())

    async def _submit(self, readings: Readings | None, changes: Sequence[QualityChange]) -> asyncio.Event:
        """Run a transaction that is shielded from cancellation, because published events cannot be withdrawn.

        Only the shutdown of the node interrupts it, and then none of its events is written.
        """
        transaction = self._transaction(readings, [*changes])
        return await asyncio.shield(
            self._committer.scope.isolate(f"saving {self._options.name}", transaction)
        )

    async def _transaction(self, readings: Readings | None, changes: list[QualityChange]) -> asyncio.Event:
        async with self._holding():
            # These are the events of `publish`.
            await poll_until(lambda: self.share.state == "closed" or self.share.seal_held())
            self._require_open()
            if readings is not None:
                changes += await self._take_all(readings)
            for change in changes:
                quality = Quality(
                    self._options.name, change.quality, encodable(change.reason, REASON_CHARS_MAX)
                )
                await self._publish(self._quality, quality, key=change.key, time=change.time_ns)
            await self._seal()
            self._require_open()
            self._origins.report_after()
            values = self._ids.take_values() | {self._key: _SOURCE.encode(self._saved)}
            if changes:
                values[f"{self._key}/good"] = _GOOD_TAGS.encode(self.qualities.good)
            if (outages := self._outages.take_state()) is not None:
                values[f"{self._key}/outages"] = outages
            return self._committer.write((), values)

    @contextlib.asynccontextmanager
    async def _holding(self) -> AsyncGenerator[None]:
        async with contextlib.AsyncExitStack() as held:
            for share in self._shares:
                await held.enter_async_context(share.holding())
            yield

    async def _seal(self) -> None:
        self._origins.report_before()
        for content in outage_reports(self._outages.take()):
            self.share.add_held_report(self._origins.writer, content)
        await poll_until(
            lambda: all(
                share.state == "closed"
                or share.seal_held(self._origins.writer if share is self.share else None)
                for share in self._shares
            )
        )

    def _closed_share(self) -> DurablePublisher | None:
        return next((share for share in self._shares if share.state == "closed"), None)

    def _require_open(self) -> None:
        if (share := self._closed_share()) is not None:
            raise WiringError(
                f"the bridge of {share.route.text} was closed",
                fix="close the source, and declare it again",
                item=share.route.text,
            )

    async def _take_all(self, readings: Readings) -> list[QualityChange]:
        now_ns = SystemClock.wall_ns()
        now_s = asyncio.get_running_loop().time()
        changes: list[QualityChange] = []
        self._origins.begin(readings, now_ns)
        if self._repeats is not None and not self._saved.has_read:
            self._origins.record_replay(self._repeats.replay_start(readings))
        if readings.missing:
            changes += self.qualities.lose_all(readings.missing, self.read_ns or now_ns)
        if None in self.qualities.not_good and any(item.key is not None for item in readings.items):
            del self.qualities.not_good[None]
            changes.append(QualityChange(None, "good", "", now_ns))
        self._valid_keys.difference_update(self._taken_keys)
        remaining = iter(readings.items)
        while True:
            run, other = self._admit(remaining, now_ns)
            await self._publish_run(run, changes, now_ns, now_s)
            if other is None:
                break
            reading, reason = other
            if reason is not None:
                await self._reject(reading, reason)
            elif change := self._record_not_good(reading, now_ns):
                changes.append(change)
        self._origins.end()
        offset = self.offset if readings.offset is None else readings.offset
        if self._repeats is not None and self._progress.has_ended_replay:
            self._repeats.record_caught_up(now_ns)
        self._saved = _SavedSource(
            offset,
            now_ns,
            0 if self._repeats is None else self._repeats.caught_up_ns,
            self._saved.has_read or bool(readings.items),
        )
        return changes

    def _admit(
        self, readings: Iterator[Reading], now_ns: int
    ) -> tuple[ReadingRun, tuple[Reading, str | None] | None]:
        """Take the good readings up to another one, without repeats.

        Return them, and that other reading with the reason if it is invalid.
        """
        route = self._options.route
        repeats = self._repeats
        valid_keys = self._valid_keys
        run = ReadingRun()
        # The readings of one response share their time.
        time = time_ns = None
        for reading in readings:
            key = reading.key
            if reading.id is not None and not self._ids.add(key, reading.id):
                self._tally["repeated"] += 1
                continue
            if reading.quality == "refused":
                return run, (reading, reading.reason)
            try:
                if key not in valid_keys:
                    self._check_key(key)
                if reading.quality != "good":
                    return run, (reading, None)
                if reading.time is not time:
                    time_ns = self._options.checked_time(reading.time, now_ns)
                    time = reading.time
                if repeats is not None and repeats.is_repeat(reading, time_ns, now_ns):
                    self._tally["repeated"] += 1
                    continue
                if type(reading.value) not in _NUMBERS:
                    _check_size(route, reading.value)
            except _INVALID as error:
                return run, (reading, str(error) if is_valid_key(key) else _INVALID_KEY)
            run.readings.append(reading)
            run.times.append(time_ns)
            run.offsets.append(b"" if repeats is None else repeats.digest)
        return run, None

    def _check_key(self, key: str | None) -> None:
        if not is_valid_key(key):
            raise WiringError(_INVALID_KEY, item="key")
        if key is not None and (node := self._taken_keys.get(key)):
            raise WiringError(f"a source on {node} already publishes its key on this route", item="key")
        if len(self._valid_keys) >= TAGS_MAX:
            self._valid_keys.clear()
        self._valid_keys.add(key)

    async def _publish_run(
        self, run: ReadingRun, changes: list[QualityChange], now_ns: int, now_s: float
    ) -> None:
        """Publish readings in columns, and add the changes of quality.

        A reading that has to wait, has a trace or is invalid is published on its own, with those after it.
        """
        route = self._options.route
        before_seq = self._graph.flow.published(route)
        # The end of an outage needs the time of its event.
        if run.is_uniform and not (self._outages and run.times[0] is None):
            with contextlib.suppress(*_INVALID):
                run.publish(self._graph, route)
        count = self._graph.flow.published(route) - before_seq
        self._attributions[route.address].count(count)
        self._record(run.part(0, count), before_seq + 1, changes, now_ns, now_s)
        for index in range(count, len(run.readings)):
            reading = run.readings[index]
            try:
                event = await self._publish(
                    route,
                    reading.value,
                    key=reading.key,
                    time=run.times[index],
                    traceparent=reading.traceparent,
                    tracestate=reading.tracestate,
                )
            except _INVALID as error:
                await self._reject(reading, str(error))
            else:
                self._record(run.part(index, index + 1), event.seq, changes, now_ns, now_s, event.time)

    def _record(
        self,
        run: ReadingRun,
        first_seq: int,
        changes: list[QualityChange],
        now_ns: int,
        now_s: float,
        event_ns: int = 0,
    ) -> None:
        """Record that readings have become events.

        :param event_ns: the time of those that have none
        """
        if not run.readings:
            return
        self._tally["published"] += len(run.readings)
        self._origins.record(run, first_seq)
        keys = run.keys
        for key, time_ns in zip(keys, run.times, strict=True) if self._outages else ():
            self._outages.record_value(key, event_ns if time_ns is None else time_ns)
        if not self.qualities.heard_again(keys, now_s):
            for key, time_ns in zip(keys, run.times, strict=True):
                if change := self.qualities.heard(key, now_s, self._good_since(time_ns, now_ns)):
                    changes.append(change)

    def _record_not_good(self, reading: Reading, now_ns: int) -> QualityChange | None:
        quality: Literal["uncertain", "bad"] = "uncertain" if reading.quality == "uncertain" else "bad"
        time_ns = None
        # A device without a valid value may have no valid time either.
        with contextlib.suppress(*_INVALID):
            time_ns = self._options.checked_time(reading.time, now_ns)
        self._tally["not_good"] += 1
        self._origins.record_not_good(reading)
        # Without a message or a time, it is about the connection, and the source will read what it misses.
        is_replayed = self._outages.replays and reading.raw is None and reading.time is None
        if reading.key is not None:
            self._outages.begin(reading.key, time_ns, self._origins.latest_ns)
        elif not (is_replayed or reading.follows_loss):
            self._outages.begin_all(self.qualities.tags, time_ns)
        return self.qualities.failed(QualityChange(reading.key, quality, reading.reason, time_ns))

    def _good_since(self, time_ns: int | None, now_ns: int) -> int:
        """A value that did not change during a gap has an old time, which must not shorten the gap."""
        return time_ns if time_ns and time_ns > self.read_ns else now_ns

    async def _reject(self, reading: Reading, reason: str) -> None:
        # The results of another node's key lack nothing.
        if not (isinstance(reading.key, str) and reading.key in self._taken_keys):
            self._origins.record_rejected(reading)
        payload = ascii(reading.value).encode() if reading.raw is None else reading.raw
        record = RefusedRecord(
            self._options.name, encodable(reason, REASON_CHARS_MAX), payload[:PAYLOAD_BYTES_MAX], len(payload)
        )
        key = None if reading.key is None else str(reading.key).encode(errors="replace")[:KEY_BYTES_MAX]
        await self._publish(self._refused, record, key=key.decode(errors="ignore") if key else None)
        self._tally["refused"] += 1
        self.last_rejection = record.reason

    async def _publish(self, route: Route[Any], value: object, **envelope: Unpack[Envelope]) -> Event[Any]:
        try:
            event = self._graph.try_publish(route, value, **envelope)
        except WouldBlock, QueueFull:
            await self._seal()
            event = await self._graph.apublish(route, value, **envelope)
        self._attributions[route.address].count()
        return event


def _check_size(route: Route[Any], value: object) -> None:
    if len(route.encode_value(value)) > VALUE_BYTES_MAX:
        raise WiringError(f"it is larger than {VALUE_BYTES_MAX} bytes", item="value")
