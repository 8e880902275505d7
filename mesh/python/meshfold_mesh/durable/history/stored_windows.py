"""`StoredWindows`: the windows that have a final result on a route. It reads no values."""

import bisect
from collections import defaultdict
from functools import partial
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.stored_events import AHEAD_NS, digest_of
from meshfold_mesh.durable.offset import ReaderOffset
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.protocol.supersessions import ALL_TIMES, NEVER
from meshfold_security.stamps import stamp_ns

__all__ = ("StoredWindows", "span_of")

#: The results that are identified. Each takes about 150 bytes of memory.
RESULTS_MAX: Final = 500_000
_ANY_KEY: Final = b""


def span_of(event: Event[Any]) -> tuple[int, int]:
    """Return the first and the last time of a result's window, as far as they are known."""
    return event.time if event.window_start is None else event.window_start, event.time


class StoredWindows:
    """Those that begin before a time. Superseded results do not count.

    :param producer: the only one whose results count, if any
    """

    def __init__(self, before_ns: int, producer: bytes = b"") -> None:
        self._before_ns = before_ns
        self._producer = producer
        #: sorted, by the digest of a key
        self._spans = defaultdict[bytes, list[tuple[int, int]]](list)
        self._longest_ns = 0
        #: the time of the latest result
        self.newest_ns = ALL_TIMES
        #: Results up to this time may have been published, and cannot be identified.
        self.unknown_until_ns = ALL_TIMES

    def has_key(self, event: Event[Any]) -> bool:
        """Return whether a result has the key of an event."""
        return digest_of(event.full_key) in self._spans

    def span_at(self, time_ns: int) -> tuple[int, int] | None:
        """Return the first and the last time of a window of any key that includes a time."""
        spans = self._spans[_ANY_KEY]
        low, high = (bisect.bisect_left(spans, (ns,)) for ns in (time_ns - self._longest_ns, time_ns + 1))
        return next((span for span in spans[low:high] if span[1] >= time_ns), None)

    def overlaps(self, event: Event[Any], *, is_hopping: bool, any_key: bool = False) -> bool:
        """Return whether a result covers a part of an event's window, other than as another hop."""
        first_ns, last_ns = span_of(event)
        spans = self._spans.get(_ANY_KEY if any_key else digest_of(event.full_key), [])
        low, high = (bisect.bisect_left(spans, (ns,)) for ns in (first_ns - self._longest_ns, last_ns + 1))
        return any(
            last == last_ns or (last >= first_ns and not (is_hopping and last - first == last_ns - first_ns))
            for first, last in map(spans.__getitem__, range(low, high))
        )

    async def load(self, scanner: Scanner) -> None:
        """Read the route. It raises the errors of `Node.history`."""
        await scanner.run(partial(self._scan, scanner))
        for spans in self._spans.values():
            spans.sort()

    def add_unknown(self, until_ns: int) -> None:
        """Record that results up to a time cannot be identified."""
        self.unknown_until_ns = max(self.unknown_until_ns, until_ns)

    async def _scan(self, scanner: Scanner) -> None:
        if (index := await scanner.index()) is None:
            return
        for state in index.states.values():
            if state.is_incomplete or state.expired_ns:
                self.add_unknown(NEVER if state.is_incomplete else state.expired_ns + AHEAD_NS)
        await index.load(scanner.on_progress)
        intake = Intake(scanner.route, scanner.refusals)
        settings = ReaderSettings(
            payloads=False, on_unreadable=lambda _, header: self.add_unknown(stamp_ns(header.hlc) + AHEAD_NS)
        )
        async with scanner.read(index, index.plan(index.blocks), ReaderOffset(), settings) as batches:
            async for batch in batches:
                superseded_ns = scanner.log.supersessions.superseded_ns(batch)
                with scanner.rejecting_malformed(batch):
                    for event in (
                        intake.stored_events(batch) if self._producer in (b"", batch.producer) else ()
                    ):
                        if not event.provisional and event.time < superseded_ns:
                            self._add(event)

    def _add(self, event: Event[Any]) -> None:
        span = span_of(event)
        if span[0] < self._before_ns:
            self.newest_ns = max(self.newest_ns, event.time)
            if len(self._spans[_ANY_KEY]) >= RESULTS_MAX:
                self.add_unknown(event.time)
                return
            self._longest_ns = max(self._longest_ns, span[1] - span[0])
            for key in (_ANY_KEY, digest_of(event.full_key)):
                self._spans[key].append(span)
