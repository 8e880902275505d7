"""Publishes the readings of one source, and saves its offset atomically with them.

Invariant: one transaction contains the events of a group of readings on all three routes, their offset, and
their ids and last values. None of those events is sent before the transaction commits.

The actors of a gateway are not part of it, but read the outbox as a consumer. Otherwise each read would write
their states, and a retry would stall the source.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Iterator, Mapping, Sequence
from typing import Any, Final, Literal, Unpack, cast

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError, QueueFull, WiringError, WouldBlock
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.envelope import Envelope
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.versions import WITHDRAWN, publish_version
from meshfold_core.ports.connectors import REASON_CHARS_MAX, Reading, Readings
from meshfold_core.record_codec import Codec, VersionedCodec
from meshfold_core.text import encodable
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.connectors.client_names import ClientNames
from meshfold_mesh.connectors.last_values import LastValues
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.quality_tracker import TAGS_MAX, QualityChange, QualityTracker
from meshfold_mesh.connectors.read_progress import ReadProgress
from meshfold_mesh.connectors.reading_run import ReadingRun
from meshfold_mesh.connectors.side_routes import Quality, RefusedRecord, quality_route, refused_route
from meshfold_mesh.connectors.source_ids import SourceIds
from meshfold_mesh.connectors.source_origins import KEY_BYTES_MAX, SourceOrigins, is_valid_key
from meshfold_mesh.connectors.source_outages import SourceOutages
from meshfold_mesh.connectors.source_repeats import STAMP_NS, SourceRepeats
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.earlier_runs import EarlierRuns
from meshfold_mesh.durable.reading_writer import ReadingWriter
from meshfold_mesh.durable.writing.outage import outage_reports
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.member.this_node import ThisNode

__all__ = ("SourceStore",)

#: A value must fit into a frame. A larger one would be dropped after its source has acknowledged it.
VALUE_BYTES_MAX: Final = 512 * 1024
PAYLOAD_BYTES_MAX: Final = 256 * 1024
_NUMBERS: Final = (float, int)
_INVALID_KEY: Final = f"its key is not a printable string of at most {KEY_BYTES_MAX} bytes"
_INVALID: Final = (MeshfoldError, ValueError, TypeError, OverflowError)
_GOOD_TAGS: Final = Codec("source.good_tags", list[str | None])
_IDENTITIES: Final = VersionedCodec("source.identities", dict[str, str], since=5)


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
    :param tally: counts the readings that were `published`, `repeated`, `refused` or `not_good`, and of the
        first those that have `corrected` another
    :param writer: that of the readings with ids on its route
    :param earlier: if the source may deliver readings again that the broker has
    :param taken_keys: by key, the other node that publishes it
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        committer: Committer,
        shares: Sequence[DurablePublisher],
        writer: ReadingWriter,
        options: SourceOptions,
        tally: Counter[str],
        progress: ReadProgress,
        earlier: EarlierRuns | None,
        taken_keys: Mapping[str, str],
    ) -> None:
        self._taken_keys = taken_keys
        self._progress = progress
        self._me = me
        self._graph = me.graph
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
        self._writer = writer
        writer.limits[options.name] = options.ids_max
        self._ids = SourceIds(options, writer, "", ())
        #: None while the source has no snapshots
        self._last: LastValues | None = None
        #: a snapshot up to this time may have been published before, if its key has no last value
        self._unknown_ns = 0
        #: see `Setup.is_replaced`. They belong to `offset`
        self.identities: dict[str, str] = {}
        self._stored_identities: dict[str, str] = {}
        self.qualities = QualityTracker(follows_good=False)
        self.last_rejection = ""
        self._valid_keys: set[str | None] = set()
        self._origins = SourceOrigins(options, self.share, progress, committer.scope.loop.time)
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

    async def choose_client(self) -> str:
        """Return the name for its peer, which the first run saves. It raises the errors of `LocalStore`.

        With failover, call it before the election, and once the format level of the mesh is known.
        """
        store = self._committer.store
        key = f"{self._key}/client"
        await self._committer.wait_for_writes()
        if saved := await store.get(key):
            return saved.decode()
        failover = self._options.failover
        names = ClientNames.of(self._me, self._options.name, failover=failover)
        has_session = await store.get(self._key) or (failover and self._me.format_level < _IDENTITIES.since)
        client = names.without_mesh if has_session else names.default
        # Any offset is written after it.
        self._committer.write((), {key: client.encode()})
        return client

    async def open(self, *, replays: bool) -> None:
        """Load the saved state, including writes by a run in this process that has just ended.

        It raises the errors of `LocalStore`.
        """
        store = self._committer.store
        async with self._writer.turn(), self._holding():
            pass
        await self._committer.wait_for_writes()
        self._saved = _SavedSource()
        if value := await store.get(self._key):
            self._saved = _SOURCE.decode(value)
        prefix = f"{self._key}/ids/"
        self._ids = SourceIds(self._options, self._writer, prefix, await store.scan(prefix))
        identities = await store.get(f"{self._key}/identities")
        self.identities = self._stored_identities = _IDENTITIES.decode(identities) if identities else {}
        await self._load_last_values()
        outages = await store.get(f"{self._key}/outages")
        self._outages = SourceOutages(self.share.reporter, self.number, replays=replays, saved=outages)
        follows_good = not replays or self._options.silent_s is not None
        good = await store.get(f"{self._key}/good") if follows_good else None
        tags = _GOOD_TAGS.decode(good) if good else []
        self.qualities = QualityTracker(follows_good=follows_good, good=tags)
        if self._repeats is not None:
            self._repeats.caught_up_ns = self._saved.caught_up_ns
            self._repeats.elected_ns = SystemClock.wall_ns() if self._options.failover else 0

    async def _load_last_values(self) -> None:
        options = self._options
        self._origins.history.unknown_ns = self.read_ns
        if "snapshot" not in options.kinds:
            return
        prefix = f"{self._key}/last/"
        saved = await self._committer.store.scan(prefix)
        self._last = LastValues(options.route, prefix, saved, is_current=not options.failover)
        follows_others = options.failover or (self._me.predecessors and not saved)
        self._unknown_ns = 2**63 if follows_others else 0 if saved else self.read_ns

    async def prepare(self, readings: Readings, scope: Scope) -> None:
        """Wait until it knows which of the readings earlier runs have stored."""
        if self._repeats is not None:
            await self._repeats.prepare(readings, scope)

    async def save(
        self, readings: Readings, identities: Mapping[str, str], *, is_stamped: bool = False
    ) -> None:
        """Publish readings, and wait without a timeout until they are on disk.

        :param identities: those of what their offset refers to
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
        await (await self._submit(readings, (), identities)).wait()

    async def save_offset(self, offset: bytes) -> None:
        """See `Setup.save_offset`."""
        # A transaction of the last connection may still be running.
        async with self._writer.turn(), self._holding():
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
        """State that the source has caught up, if a pause shows that, and end the waits for history."""
        if self._repeats is not None and self._progress.has_ended_replay:
            self._repeats.record_caught_up(SystemClock.wall_ns())
        is_due = self._origins.has_caught_up or self._origins.history.is_due
        if is_due and self._closed_share() is None:
            await self._submit(None, ())

    async def _submit(
        self,
        readings: Readings | None,
        changes: Sequence[QualityChange],
        identities: Mapping[str, str] | None = None,
    ) -> asyncio.Event:
        """Run a transaction that is shielded from cancellation, because published events cannot be withdrawn.

        Only the shutdown of the node interrupts it, and then none of its events is written.
        """
        transaction = self._transaction(readings, [*changes], dict(identities or {}))
        return await asyncio.shield(
            self._committer.scope.isolate(f"saving {self._options.name}", transaction)
        )

    async def _transaction(
        self, readings: Readings | None, changes: list[QualityChange], identities: dict[str, str]
    ) -> asyncio.Event:
        async with self._writer.turn():
            if readings is not None:
                now_ns = SystemClock.wall_ns()
                await self._ids.prepare(
                    readings.items, now_ns, self._me.format_level, is_stamped=self._origins.is_stamping
                )
            return await self._write(readings, changes, identities)

    async def _write(
        self, readings: Readings | None, changes: list[QualityChange], identities: dict[str, str]
    ) -> asyncio.Event:
        async with self._holding():
            # These are the events of `publish`.
            await poll_until(lambda: self.share.state == "closed" or self.share.seal_held())
            self._require_open()
            if readings is not None:
                changes += await self._take_all(readings)
                if readings.offset is not None:
                    self.identities = identities
            for change in changes:
                quality = Quality(
                    self._options.name, change.quality, encodable(change.reason, REASON_CHARS_MAX)
                )
                await self._publish(self._quality, quality, key=change.key, time=change.time_ns)
            await self._seal()
            self._require_open()
            self._origins.report_after()
            values = self._ids.take_values() | {self._key: _SOURCE.encode(self._saved)}
            values |= self._take_newer_values()
            if changes:
                values[f"{self._key}/good"] = _GOOD_TAGS.encode(self.qualities.good)
            if (outages := self._outages.take_state()) is not None:
                values[f"{self._key}/outages"] = outages
            return self._committer.write((), values)

    def _take_newer_values(self) -> dict[str, bytes]:
        """Return the updates that wait for their format level. A saved one shows that the mesh has it."""
        level = self._me.format_level
        values = {} if self._last is None else self._last.take_values(level)
        stored = self._stored_identities
        if self.identities != stored and (stored or level >= _IDENTITIES.since):
            values[f"{self._key}/identities"] = _IDENTITIES.encode(self.identities, _IDENTITIES.since)
            self._stored_identities = self.identities
        return values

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
        self._origins.begin(readings, now_ns, self._me.format_level)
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
            self._record_measured(run.confirmed, [now_ns] * len(run.confirmed), changes, now_ns, now_s)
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
        ids = self._ids
        valid_keys = self._valid_keys
        run = ReadingRun()
        # The readings of one response share their time.
        time = time_ns = None
        for reading in readings:
            key = reading.key
            if reading.id is not None and not ids.new and ids.is_repeat(reading):
                self._skip(reading, run)
                continue
            if reading.quality == "refused":
                return run, (reading, reading.reason)
            try:
                if key not in valid_keys:
                    self._check_key(key)
                if reading.quality != "good":
                    return run, (reading, None)
                if reading.time is not time:
                    time = reading.time
                    time_ns = (
                        cast("int | None", time) if ids.new else self._options.checked_time(time, now_ns)
                    )
                if type(reading.value) not in _NUMBERS:
                    _check_size(route, reading.value)
                if (repeats is not None and repeats.is_repeat(reading, time_ns, now_ns, ids)) or (
                    reading.kind != "change" and self._is_known(reading, time_ns, run, now_ns)
                ):
                    self._skip(reading, run)
                    continue
            except _INVALID as error:
                return run, (reading, str(error) if is_valid_key(key) else _INVALID_KEY)
            run.readings.append(reading)
            run.times.append(time_ns)
            run.offsets.append(repeats.digest if repeats is not None else b"")
        return run, None

    def _skip(self, repeat: Reading, run: ReadingRun) -> None:
        self._tally["repeated"] += 1
        if repeat.kind == "snapshot" and repeat.quality == "good" and is_valid_key(repeat.key):
            run.confirmed.append(repeat.key)

    def _is_known(self, reading: Reading, time_ns: int | None, run: ReadingRun, now_ns: int) -> bool:
        """Return whether a snapshot repeats the last value of its key, or history repeats its last reading.

        A snapshot for which that is unknown is a gap.
        """
        last = self._last
        if last is None or reading.id is not None:
            return False
        is_snapshot = reading.kind == "snapshot"
        if (index := run.last_current(reading.key)) is not None:
            return run.readings[index].value == reading.value and (is_snapshot or run.times[index] == time_ns)
        if reading.key in last:
            return last.has(reading.key, reading.value, None if is_snapshot else time_ns or now_ns)
        if is_snapshot and (last.is_full or (time_ns or now_ns) <= self._unknown_ns):
            until_ns = now_ns + STAMP_NS if time_ns is None else time_ns
            self._origins.gaps.add("repeat", time_ns or now_ns, until_ns, reading.key)
        return False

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
        So are readings with ids, unless all are new.
        """
        route = self._options.route
        before_seq = self._graph.flow.published(route)
        # The end of an outage needs the time of its event.
        if not (self._outages and None in run.times):
            with contextlib.suppress(*_INVALID):
                if self._ids.new:
                    self._publish_new(run)
                elif run.is_uniform and not self._ids.has_any:
                    run.publish(self._graph, route)
        count = self._graph.flow.published(route) - before_seq
        self._attributions[route.address].count(count)
        self._record(run.part(0, count), before_seq + 1, changes, now_ns, now_s)
        for index in range(count, len(run.readings)):
            single = run.part(index, index + 1)
            if (event := await self._publish_one(single)) is not None:
                self._record(single, event.seq, changes, now_ns, now_s, event.time)

    def _publish_new(self, run: ReadingRun) -> None:
        """Publish as many readings of `SourceIds.new` as the route has room for."""
        new = self._ids.new
        rows = zip(run.readings, run.times, strict=True)
        readings = [(new[id(own)], own.value, own.key, time_ns) for own, time_ns in rows]
        self._writer.table.rows.publish_new(self._graph, self._options.route, readings)

    async def _publish_one(self, single: ReadingRun) -> Event[Any] | None:
        """Publish a run of one reading. Return its event, if that is a first version."""
        reading = single.readings[0]
        envelope = _envelope(reading, single.times[0])
        route = self._options.route

        async def publish(value: object, envelope: dict[str, Any]) -> Event[Any]:
            if value is not WITHDRAWN:
                return await self._publish(route, value, **envelope)
            await self._seal()
            self._attributions[route.address].count()
            return publish_version(self._graph, route, value, envelope)

        try:
            if (own := self._ids.of(reading)) is None:
                return await publish(reading.value, envelope)
            event = await self._writer.publish(own, reading.value, envelope, publish)
        except _INVALID as error:
            await self._reject(reading, str(error))
            return None
        if event is None:
            self._tally["repeated"] += 1
        elif event.is_correction:
            self._tally.update(("published", "corrected"))
        return None if event is None or event.is_correction else event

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
        if self._last is not None:
            self._last.record(run)
        if "history" in self._options.kinds:
            run = run.without_history()
        self._record_measured(run.keys, run.times, changes, now_ns, now_s, event_ns)

    def _record_measured(
        self,
        keys: Sequence[str | None],
        times: Sequence[int | None],
        changes: list[QualityChange],
        now_ns: int,
        now_s: float,
        event_ns: int = 0,
    ) -> None:
        """Record that keys have current values, which ends their outages and makes them good."""
        for key, time_ns in zip(keys, times, strict=True) if self._outages else ():
            self._outages.record_value(key, event_ns if time_ns is None else time_ns)
        if not self.qualities.heard_again(keys, now_s):
            for key, time_ns in zip(keys, times, strict=True):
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
        if reading.kind == "history":
            return None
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


def _envelope(reading: Reading, time_ns: int | None) -> dict[str, Any]:
    envelope: dict[str, Any] = {"key": reading.key, "time": time_ns}
    if reading.traceparent is not None:
        envelope |= {"traceparent": reading.traceparent, "tracestate": reading.tracestate}
    return envelope


def _check_size(route: Route[Any], value: object) -> None:
    if len(route.encode_value(value)) > VALUE_BYTES_MAX:
        raise WiringError(f"it is larger than {VALUE_BYTES_MAX} bytes", item="value")
