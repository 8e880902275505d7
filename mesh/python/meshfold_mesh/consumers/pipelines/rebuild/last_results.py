"""`LastResults`: reads how far the results on an output have come for each key."""

import heapq
from collections.abc import Container, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Any, Final

from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.rebuild.origin_times import OriginTimes
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Range, key_text
from meshfold_mesh.delivery.intake import Intake
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.history.scanner import Scanner
from meshfold_mesh.durable.history.stored_events import AHEAD_NS
from meshfold_mesh.durable.reading.reader_settings import ReaderSettings
from meshfold_native import batch_events

__all__ = ("KEYS_MAX", "LastResults", "newest_keys")

#: The keys of one output that are remembered: those with the newest results.
KEYS_MAX: Final = 8192
#: The provisional results that are told apart. Beyond that, they count as open even if they become final.
OPEN_MAX: Final = 1 << 18


def newest_keys(times_ns: dict[str | None, int]) -> dict[str | None, int]:
    """Return the `KEYS_MAX` keys with the latest times."""
    return dict(heapq.nlargest(KEYS_MAX, times_ns.items(), key=itemgetter(1)))


class LastResults:
    """The times of the last final results.

    :param others_ns: see the attribute
    """

    def __init__(self, others_ns: int = FIRST_NS) -> None:
        #: by full key
        self.times_ns: dict[str | None, int] = {}
        #: The other keys may have had results up to this time.
        self.others_ns = others_ns
        self.origins = OriginTimes()
        #: the times of the results that are still provisional, by device and `result_id`
        self._open_ns: dict[tuple[str | None, object], int] = {}
        #: Further ones may be among these times.
        self.shown_ns: tuple[int, ...] = ()

    @property
    def newest_ns(self) -> int:
        """An upper bound of all of them."""
        return max([self.others_ns, *self.times_ns.values()])

    @property
    def provisional(self) -> Range | None:
        """A range with all results that have no final update, if there are any."""
        times_ns = (*self.shown_ns, *self._open_ns.values())
        return Range(ALL_KEYS, min(times_ns), max(times_ns)) if times_ns else None

    @classmethod
    async def read(
        cls, scanner: Scanner, producers: Container[bytes] | None, unsent: Sequence[OutputBatch], now_ns: int
    ) -> LastResults:
        """Return those of some producers, or of all. It raises the errors of `Node.history`."""
        last = await scanner.run(partial(cls._scan, scanner, producers, now_ns))
        route: Route[Any] = scanner.route
        for output in (own for own in unsent if own.count and own.address == route.address):
            last._add(batch_events(route, output.meta, None, bytes(8), bytes(8), ()), now_ns)
        last._trim()
        return last

    @classmethod
    async def _scan(cls, scanner: Scanner, producers: Container[bytes] | None, now_ns: int) -> LastResults:
        last = cls()
        if (index := await scanner.index()) is None:
            return cls(LAST_NS)
        for state in index.states.values():
            if state.is_incomplete or state.has_expired_events:
                is_known = state.expired_ns and not state.is_incomplete
                last.others_ns = state.expired_ns + AHEAD_NS if is_known else LAST_NS
        await index.load(scanner.on_progress)
        intake = Intake(scanner.route, scanner.refusals)

        def on_unreadable(*_: object) -> None:
            last.others_ns = LAST_NS

        settings = ReaderSettings(payloads=False, on_unreadable=on_unreadable)
        async with scanner.read(index, index.plan(index.blocks), ReaderOffset(), settings) as batches:
            async for batch in batches:
                if producers is None or batch.producer in producers:
                    until_ns = scanner.log.supersessions.superseded_ns(batch)
                    with scanner.rejecting_malformed(batch):
                        last._add((own for own in intake.stored_events(batch) if own.time < until_ns), now_ns)
                if max(len(last.times_ns), len(last.origins.named_ns)) > 2 * KEYS_MAX:
                    last._trim()
        return last

    def _add(self, results: Iterable[Event[Any]], now_ns: int) -> None:
        for result in results:
            key = key_text(result)
            # Behind a `key_by`, the results of one key do not become final in the order of their times.
            name = result.device, (key, result.time) if result.result_id is None else result.result_id
            self._open_ns.pop(name, None)
            if result.provisional and not result.withdrawn:
                self._open_ns[name] = result.time
            elif not result.provisional and (
                result.window_start is not None or result.time <= now_ns + AHEAD_NS
            ):
                # One wrong date must not hide the results of its key until then.
                self.times_ns[key] = max(result.time, self.times_ns.get(key, FIRST_NS))
                self.origins.add(result)
        if len(self._open_ns) > OPEN_MAX and (shown := self.provisional):
            self.shown_ns = shown[1:]
            self._open_ns = {}

    def _trim(self) -> None:
        kept = newest_keys(self.times_ns)
        self.others_ns = max([self.others_ns, *(ns for key, ns in self.times_ns.items() if key not in kept)])
        self.times_ns = kept
        self.origins.trim(KEYS_MAX)
