"""`StoredEvents`: identifies the events that some producers have stored on a route. It reads no values."""

import hashlib
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.entry import OFFSET_BYTES
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_security import Header
from meshfold_security.stamps import stamp_ns

__all__ = ("AHEAD_NS", "StoredEvents", "digest_of")

#: The events that are identified. Each takes 16 to 32 bytes of memory.
EVENTS_MAX: Final = 2_000_000
#: How much later than its storage the time of an event may be.
AHEAD_NS: Final = 60 * 10**9


def digest_of(*parts: object) -> bytes:
    """Return the digest of some strings and numbers."""
    return hashlib.blake2s(ascii(parts).encode(), digest_size=OFFSET_BYTES).digest()


def _parents_digest(result: Event[Any]) -> bytes:
    return digest_of("parents", result.time, result.parent_ranges)


class StoredEvents:
    """Provisional and superseded results do not count.

    :param producers: by the tag of a signer: its producer, and the range of the times of its frames in ns
    """

    def __init__(self, producers: Mapping[bytes, tuple[bytes, range]]) -> None:
        self._producers = producers
        #: the digests, concatenated by their first two bytes
        self._digests = defaultdict[bytes, bytearray](bytearray)
        #: the number of events
        self.count = 0
        #: the latest event time, or -1
        self.newest_ns = -1
        #: Events up to this time may have been stored, and cannot be identified any more.
        self.unknown_until_ns = -1

    def has_offset(self, digest: bytes) -> bool:
        """Return whether an event has this entry in `EntryHeader.offsets`."""
        return digest in self._digests.get(digest[:2], b"")

    def has_result(self, key: FullKey, result_id: object) -> bool:
        """Return whether a final result has this id."""
        return self.has_offset(digest_of("result", key, result_id))

    def has_result_of_parents(self, result: Event[Any], *, with_key: bool) -> bool:
        """Return whether a result with this time was computed from the same events.

        :param with_key: whether one with this time must also have its key
        """
        has_parents = bool(result.parent_ranges) and self.has_offset(_parents_digest(result))
        return has_parents and (not with_key or self.has_time(result.full_key, result.time))

    def has_time(self, key: FullKey, time_ns: int) -> bool:
        """Return whether an event has this key and time."""
        return self.has_offset(digest_of("time", key, time_ns))

    def may_have(self, key: FullKey, time_ns: int) -> bool:
        """Return whether an event with this key and time may have been stored."""
        return time_ns <= self.unknown_until_ns or self.has_time(key, time_ns)

    def may_have_any(self, time_ns: int) -> bool:
        """Return whether a result with this time may have been stored, whatever its key is."""
        return time_ns <= self.unknown_until_ns or self.has_offset(digest_of("any key", time_ns))

    def may_have_renamed(self, key: FullKey, time_ns: int) -> bool:
        """Return whether no result has this key, and one with another key has this time."""
        return not self.has_offset(digest_of("key", key)) and self.has_offset(digest_of("any key", time_ns))

    async def load(self, scanner: Scanner) -> None:
        """Read the route. It raises the errors of `Node.history`."""
        await scanner.run(partial(self._scan, scanner))

    async def _scan(self, scanner: Scanner) -> None:
        if (index := await scanner.index()) is None:
            return
        state = index.states[scanner.route.address]
        for _, times in self._producers.values():
            if state.is_incomplete:
                self._add_unknown(times.stop)
            elif state.expired_ns > times.start:
                self._add_unknown(min(state.expired_ns + AHEAD_NS, times.stop))
        await index.load(scanner.on_progress)
        blocks = [
            block
            for block in index.blocks
            if (own := self._producers.get(block.writer)) and stamp_ns(block.summary.max_hlc) >= own[1].start
        ]
        intake = Intake(scanner.route, scanner.refusals)
        settings = ReaderSettings(payloads=False, on_unreadable=self._add_unreadable)
        async with scanner.read(index, index.plan(blocks), ReaderOffset(), settings) as batches:
            async for batch in batches:
                producer, times = self._producers.get(batch.sender, (b"", range(0)))
                if producer == batch.producer and stamp_ns(batch.hlc) in times:
                    with scanner.rejecting_malformed(batch):
                        self._add(batch, intake, scanner.log.supersessions.superseded_ns(batch))

    def _add_unknown(self, until_ns: int) -> None:
        self.unknown_until_ns = max(self.unknown_until_ns, until_ns)
        self.newest_ns = max(self.newest_ns, until_ns)

    def _add_unreadable(self, route: Route[Any], header: Header) -> None:
        if (own := self._producers.get(header.sender_tag)) and stamp_ns(header.hlc) in own[1]:
            self._add_unknown(stamp_ns(header.hlc) + AHEAD_NS)

    def _add(self, batch: Batch, intake: Intake, superseded_ns: int) -> None:
        for event in intake.stored_events(batch):
            if event.provisional or event.time >= superseded_ns:
                continue
            # A stolen node can choose any time.
            time_ns = min(event.time, batch.stored_ns + AHEAD_NS)
            self.newest_ns = max(self.newest_ns, time_ns)
            self.count += 1
            if self.count > EVENTS_MAX:
                self._add_unknown(time_ns)
                continue
            at = (event.seq - batch.first_seq) * OFFSET_BYTES
            identity = batch.offsets[at : at + OFFSET_BYTES]
            if event.result_id is not None:
                identity = digest_of("result", event.full_key, event.result_id)
            digests = [identity, digest_of("time", event.full_key, event.time)]
            if batch.producer != batch.sender:
                digests += digest_of("key", event.full_key), digest_of("any key", event.time)
                digests += [_parents_digest(event)] * (event.result_id is None)
            for digest in digests:
                if not self.has_offset(digest):
                    self._digests[digest[:2]] += digest
