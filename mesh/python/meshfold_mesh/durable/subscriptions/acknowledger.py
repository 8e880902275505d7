"""Reports to the producers of a route up to which event a reader's saved offset has no gap."""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Any, Final, NamedTuple

from meshfold_core.concurrency.tasks import all_of, wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_core.model.route_finder import RouteFinder
from meshfold_mesh.base.producer_keys import (
    EARLIER_RUNS,
    TIMES,
    SourceKey,
    incarnation_of,
    producer_of,
    route_of,
)
from meshfold_mesh.durable.client.acknowledgement_client import PAUSE_S_MAX
from meshfold_mesh.durable.durable_log import DurableLog
from meshfold_mesh.durable.offset import SOURCES_MAX, ReaderOffset, SequenceRanges
from meshfold_mesh.durable.offset_table import TableVersion, changed_keys, version_of
from meshfold_mesh.protocol.acknowledgements import AcknowledgingPartitions

__all__ = ("Acknowledger",)

#: Seconds between two acknowledgements.
PAUSE_S: Final = 0.1
#: The number of attempts for an acknowledgement, and the seconds between them.
ACKNOWLEDGE_ATTEMPTS: Final = 150
ACKNOWLEDGE_S: Final = 2.0
#: Producers of one route that are acknowledged in one round: those that were heard last.
ACKNOWLEDGED_MAX: Final = 256
#: The burst size and the rate limit of acknowledgements, so that a reader of a large fleet spends little time
#: on them.
AT_ONCE_MAX: Final = 256
PER_S: Final = 50
#: Seconds that a stopping reader spends on its last acknowledgements.
FLUSH_S: Final = 0.5

_NOTHING: Final = SequenceRanges()


class _Producer(NamedTuple):
    address: str
    tag: bytes


class _Mark(NamedTuple):
    incarnation: bytes
    seq: int
    partitions: AcknowledgingPartitions | None


class Acknowledger:
    """Sends the acknowledgements of one reader.

    :param on_awaited: if given, the offsets are not saved yet, and this is called when a producer is waiting
        for them to be saved
    :param processed: returns the offset of what is processed, if saving it can wait for room in an outbox
    """

    def __init__(
        self,
        log: DurableLog,
        route: Route[Any],
        on_awaited: Callable[[], object] | None = None,
        processed: Callable[[], ReaderOffset | None] = lambda: None,
    ) -> None:
        self._processed = processed
        self._log = log
        self._on_awaited = on_awaited
        self._routes = RouteFinder([route])
        self._route = route
        #: those of the route or its matches, by tag
        self._addresses: dict[bytes, str] = {}
        self._offsets: Sequence[ReaderOffset] = ()
        #: the versions of their tables that `_marks` reflects, by table and index of the offset
        self._versions: dict[tuple[str, int], TableVersion | None] = {}
        self._partitions: AcknowledgingPartitions | None = None
        self._was_saved = asyncio.Event()
        #: the marks of the current round, and those of their producers that have begun to wait since
        self._marks: dict[_Producer, _Mark] = {}
        self._resumed: set[_Producer] = set()
        #: the sources whose marks are not updated until a time of the event loop, because they are paused
        self._paused: dict[SourceKey, float] = {}
        #: called when a producer begins to wait
        self.on_resume: Callable[[], object] = lambda: None

    @property
    def has_waiting_producer(self) -> bool:
        """Whether a producer may wait for the next acknowledgement."""
        paused_s = self._log.acknowledgements.paused_s
        return not all(paused_s(*producer, mark.incarnation) for producer, mark in self._marks.items())

    def saved(self, *offsets: ReaderOffset, partitions: AcknowledgingPartitions | None = None) -> None:
        """Record that an offset is saved, or one for each of some partitions.

        :param partitions: given if they all read the same routes
        """
        if partitions != self._partitions or len(offsets) != len(self._offsets):
            self._reset()
        self._offsets = offsets
        self._partitions = partitions
        self._was_saved.set()

    async def run(self) -> None:
        """Acknowledge until cancelled."""
        listeners = self._log.acknowledgements.listeners
        listeners[self._on_resume] = None
        consumers = self._log.outboxes.consumers
        if self._route.local and self._on_awaited is None:
            consumers[self._processed_offsets] = self._route
        try:
            await self._run()
        except asyncio.CancelledError:
            if self._on_awaited is None:
                await self._flush()
            raise
        finally:
            del listeners[self._on_resume]
            consumers.pop(self._processed_offsets, None)

    def _processed_offsets(self) -> Sequence[ReaderOffset]:
        return self._offsets if (offset := self._processed()) is None else [offset]

    async def _flush(self) -> None:
        """Send the paused acknowledgements, because a producer that waits later cannot ask this reader."""
        paused_s = self._log.acknowledgements.paused_s
        self._reset()
        paused = [
            (producer, mark)
            for producer, mark in self._changed_marks().items()
            if paused_s(*producer, mark.incarnation)
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_S):
                await all_of(self._notify(*each) for each in paused[-AT_ONCE_MAX:])

    def _on_resume(self, address: str, tag: bytes) -> None:
        """Repeat the last acknowledgement: the producer was not waiting then, or was unknown to this node."""
        if (producer := _Producer(address, tag)) in self._marks:
            self._resumed.add(producer)
            self.on_resume()
            self._was_saved.set()

    async def _run(self) -> None:
        paused_s = self._log.acknowledgements.paused_s
        now = asyncio.get_running_loop().time
        told: dict[_Producer, _Mark] = {}
        unanswered: list[_Producer] = []
        attempts = 0
        idle_s = None
        full_round_at = 0.0
        while True:
            if await wait_for_event(self._was_saved, ACKNOWLEDGE_S if attempts else idle_s) or not attempts:
                attempts = ACKNOWLEDGE_ATTEMPTS
            self._was_saved.clear()
            if now() >= full_round_at or len(self._marks) > SOURCES_MAX or not self._versions:
                # A round over all producers finds the pauses that have expired, and drops evicted producers.
                self._reset()
                self._marks = {}
                full_round_at = now() + PAUSE_S_MAX - ACKNOWLEDGE_S
                idle_s = None
            marks = self._marks
            changed = self._changed_marks()
            if not marks:
                told = {producer: mark for producer, mark in told.items() if producer in changed}
            marks |= changed
            candidates = dict.fromkeys((*sorted(self._resumed), *unanswered, *changed))
            while self._resumed:
                told.pop(self._resumed.pop(), None)
            untold = [producer for producer in candidates if told.get(producer) != marks.get(producer)]
            due = [producer for producer in untold if not paused_s(*producer, marks[producer].incarnation)]
            idle_s = PAUSE_S_MAX if self._paused or len(due) < len(untold) else idle_s
            for start in range(0, len(due), AT_ONCE_MAX):
                some = due[start : start + AT_ONCE_MAX]
                answered = await all_of(self._notify(producer, marks[producer]) for producer in some)
                told |= {producer: marks[producer] for producer in compress(some, answered)}
                await asyncio.sleep(max(0.0, len(some) / PER_S - PAUSE_S))
            unanswered = [producer for producer in due if told.get(producer) != marks[producer]]
            attempts = attempts - 1 if unanswered else 0
            await asyncio.sleep(PAUSE_S)

    def _reset(self) -> None:
        """Treat all entries of the offsets as changed."""
        self._versions.clear()
        self._addresses.clear()
        self._paused.clear()

    def _changed(self, name: str) -> dict[Any, None]:
        """Return the keys of a table that may have changed in any offset since the last call."""
        changed: dict[Any, None] = {}
        for index, offset in enumerate(self._offsets):
            table = getattr(offset, name)
            version = version_of(table)
            keys = changed_keys(self._versions.get((name, index)), version)
            self._versions[name, index] = version
            changed |= dict.fromkeys(table if keys is None else keys)
        return changed

    def _changed_marks(self) -> dict[_Producer, _Mark]:
        addresses = self._addresses
        if self._route.placeholders:
            matches = map(self._routes.get, self._changed("first_keys") | self._changed("ahead"))
            addresses |= {route.tag: route.address for route in matches if route is not None}
        else:
            addresses[self._route.tag] = self._route.address
        now_s = asyncio.get_running_loop().time()
        resumed = {producer.tag for producer in self._resumed}
        ended = [source for source in self._paused if producer_of(source) in resumed] if resumed else []
        for source in ended:
            del self._paused[source]
        sources = [
            source
            for source in dict.fromkeys(ended) | self._changed("sources")
            if self._paused.get(source, now_s) <= now_s
            and route_of(source) in addresses
            and producer_of(source) not in (TIMES, EARLIER_RUNS)
        ]
        marks: dict[_Producer, _Mark] = {}
        for source in sources[-ACKNOWLEDGED_MAX * len(addresses) :]:
            numbers = [offset.sources.get(source, _NOTHING).gapless for offset in self._offsets]
            if seq := max(numbers) if self._partitions is None else min(numbers):
                producer = _Producer(addresses[route_of(source)], producer_of(source))
                mark = marks[producer] = _Mark(incarnation_of(source), seq, self._partitions)
                if paused_s := self._log.acknowledgements.paused_s(*producer, mark.incarnation):
                    self._paused[source] = now_s + paused_s
        return marks

    async def _notify(self, producer: _Producer, mark: _Mark) -> bool:
        route = self._routes[producer.address]
        try:
            if self._on_awaited is None:
                await self._log.acknowledge(
                    route, producer.tag, mark.incarnation, mark.seq, "processed", partitions=mark.partitions
                )
            elif await self._log.acknowledge(route, producer.tag, mark.incarnation, mark.seq, "read"):
                self._on_awaited()
        except MeshfoldError:
            return False
        return True
