"""`ClosedWindows`: omits the results of windows that the version before a rebuild had already published.

A rebuilt stage has such windows open again if it waits longer, for example for a new input. If it closes
windows sooner, the rebuild publishes those that follow the last result of their key.
"""

import heapq
from collections.abc import Container, Mapping, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.ranges import key_text
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.stored_events import digest_of
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_mesh.protocol.supersessions import ALL_TIMES
from meshfold_native import batch_events, runs_since

__all__ = ("ClosedWindows",)

#: The keys of one output that are remembered: those with the newest results.
KEYS_MAX: Final = 8192
_PART: Final = "closed windows"
_RECORD: Final = VersionedCodec("pipeline.closed_windows", dict[str, dict[bytes, int]], since=4)


#: The time of the last final result, by the digest and the text of a full key.
type _Times = dict[tuple[bytes, str | None], int]


def _newest(times_ns: _Times) -> _Times:
    return dict(heapq.nlargest(KEYS_MAX, times_ns.items(), key=itemgetter(1)))


def _record(times_ns: _Times, result: Event[Any]) -> None:
    if not result.provisional:
        key = digest_of(result.full_key), key_text(result)
        times_ns[key] = max(result.time, times_ns.get(key, ALL_TIMES))


class ClosedWindows:
    """The time of the last final result before a rebuild, by output and digest of the key."""

    def __init__(self, outputs: Sequence[Route[Any]], saved: Mapping[str, bytes]) -> None:
        self._outputs = {route.address: route for route in outputs}
        #: after `load`: the time of the last final result of each output that has later provisional ones
        self.final_ns: dict[str, int] = {}
        self._set(_RECORD.decode(saved[_PART]) if _PART in saved else {})

    def _set(self, times_ns: dict[str, dict[bytes, int]]) -> None:
        self._times_ns = times_ns
        self._newest_ns = {address: max(own.values()) for address, own in times_ns.items() if own}
        #: its contribution to a checkpoint
        self.parts = {_PART: _RECORD.encode(times_ns, level=NEWEST_LEVEL)} if self._newest_ns else {}

    def clear(self) -> None:
        """Omit nothing, because a rewind replaces the results."""
        self._set({})

    def forget(self, address: str) -> None:
        """Record that what is known of an output is outdated."""
        self._set({other: own for other, own in self._times_ns.items() if other != address})

    def knows(self, address: str) -> bool:
        """Return whether it has the last result of some keys of an output."""
        return address in self._newest_ns

    def knows_all(self, address: str) -> bool:
        """Return whether it has that of every key with a stored result."""
        return 0 < len(self._times_ns.get(address, ())) < KEYS_MAX

    async def load(
        self, scanner: Scanner, producers: Container[bytes], unsent: Sequence[OutputBatch]
    ) -> dict[str | None, int]:
        """Read what some producers have published on an output, and return the last time of each full key.

        It raises the errors of `Node.history`.
        """
        times_ns = await scanner.run(partial(self._scan, scanner, producers, unsent))
        return {text: ns for (_, text), ns in times_ns.items()}

    async def _scan(
        self, scanner: Scanner, producers: Container[bytes], unsent: Sequence[OutputBatch]
    ) -> _Times:
        route = scanner.route
        if (index := await scanner.index()) is None:
            return {}
        await index.load(scanner.on_progress)
        intake = Intake(scanner.route, scanner.refusals)
        times_ns: _Times = {}
        open_ns = ALL_TIMES
        settings = ReaderSettings(payloads=False)
        async with scanner.read(index, index.plan(index.blocks), ReaderOffset(), settings) as batches:
            async for batch in batches:
                until_ns = scanner.log.supersessions.superseded_ns(batch)
                with scanner.rejecting_malformed(batch):
                    for event in intake.stored_events(batch) if batch.producer in producers else ():
                        if event.provisional:
                            open_ns = event.time
                        elif event.time < until_ns:
                            _record(times_ns, event)
                if len(times_ns) > 2 * KEYS_MAX:
                    times_ns = _newest(times_ns)
        for output in (own for own in unsent if own.count and own.address == route.address):
            for event in batch_events(route, output.meta, None, bytes(8), bytes(8), ()):
                _record(times_ns, event)
        times_ns = _newest(times_ns)
        self._set(self._times_ns | {route.address: {digest: ns for (digest, _), ns in times_ns.items()}})
        if open_ns > self._newest_ns.get(route.address, open_ns):
            self.final_ns[route.address] = self._newest_ns[route.address]
        return times_ns

    def repeats_in(self, output: OutputBatch, since_ns: int) -> set[int]:
        """Return the numbers of the results to omit, on an output that it `knows`.

        :param since_ns: earlier results are omitted, unless their window follows the last result of their key
        """
        newest_ns = self._newest_ns.get(output.address)
        if newest_ns is None or not runs_since(output.meta, ALL_TIMES, max(since_ns, newest_ns + 1)):
            return set()
        times_ns = self._times_ns[output.address]

        def is_omitted(event: Event[Any]) -> bool:
            last_ns = times_ns.get(digest_of(event.full_key))
            if event.time < since_ns:
                return last_ns is None or event.window_start is None or event.window_start <= last_ns
            return event.result_id is not None and last_ns is not None and event.time <= last_ns

        events = batch_events(self._outputs[output.address], output.meta, None, bytes(8), bytes(8), ())
        return {event.seq for event in events if is_omitted(event)}
