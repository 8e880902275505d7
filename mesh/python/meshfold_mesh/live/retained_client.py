"""Fetches the values that the owners of routes retain: the newest event of every key.

The queries of many bridges to one owner are combined, so a thousand routes take a few round trips.
"""

import asyncio
import struct
from collections import deque
from typing import Any, Final, Literal, NamedTuple

import msgspec

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, MeshfoldError, TransportTimeout
from meshfold_core.model.route import Route
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.live import (
    RETAINED,
    EventPart,
    LiveStart,
    RetainedQuery,
    RetainedRoute,
    WantedRoute,
)
from meshfold_mesh.protocol.paging import PAGE_ROUTES_MAX
from meshfold_mesh.rpc.requester import Requester

__all__ = ("RetainedClient", "RetainedEvent", "RetainedValues")

#: If a grant limits the rate, the values arrive in parts. These are the seconds between queries, and the
#: timeout for the whole fetch.
PAUSE_S: Final = 0.25
FETCH_S: Final = 10.0
#: The maximum size of an event, including its metadata. No frame can carry a larger one.
EVENT_BYTES_MAX: Final = 64 * 1024 * 1024


class RetainedEvent(NamedTuple):
    """One retained event."""

    seq: int
    meta: bytes
    payload: bytes

    @classmethod
    def parse(cls, seq: int, data: bytes) -> RetainedEvent:
        """Read an event as it is sent: length of the metadata u32 | metadata | payload.

        :raises FrameRejected: with reason `decode` if the metadata is incomplete
        """
        (size,) = struct.unpack_from(">I", data)
        if size > len(data) - 4:
            raise FrameRejected("decode", "a retained value ends too early")
        return cls(seq, data[4 : 4 + size], data[4 + size :])


class RetainedValues(msgspec.Struct):
    """The values that an owner retains of one route."""

    #: the incarnation of the owner that published them
    incarnation: bytes = b""
    schema_id: bytes = b""
    #: The description of that schema, if the reader has a different one.
    description: bytes = b""
    #: events from this number on are sent live
    next_seq: int = 1
    #: Sorted by sequence number.
    events: list[RetainedEvent] = msgspec.field(default_factory=list[RetainedEvent])
    #: Where the live stream started, or None if that is unknown.
    began: LiveStart | None = None
    #: The newest frames at the time of the last response.
    recent: tuple[LiveStart, ...] = ()
    #: The first numbers of all these frames, and when they were sent by the reader's monotonic clock.
    send_times: list[tuple[int, int]] = msgspec.field(default_factory=list[tuple[int, int]])


class _Fetch(msgspec.Struct):
    """The progress of fetching one route."""

    address: str
    form: Literal["d", "m"]
    after: int
    #: The reader's schema.
    schema_id: bytes
    result: asyncio.Future[RetainedValues]
    deadline: float
    retained: RetainedValues = msgspec.field(default_factory=RetainedValues)
    #: The received prefix of an event that is too large for one response, and its sequence number.
    part: bytearray = msgspec.field(default_factory=bytearray)
    part_seq: int = 0

    def take(self, incarnation: bytes, row: RetainedRoute) -> bool:
        """Apply one response. Return whether it was the last.

        :raises FrameRejected: with reason `decode` if it does not continue the data received so far
        """
        if self.retained.incarnation != incarnation:
            # The owner was restarted meanwhile.
            self.retained = RetainedValues(incarnation)
            self.after = 0
            self.part_seq = 0
            self.part.clear()
        for part in row.parts:
            self._add(part)
        self.retained.schema_id = row.schema_id
        self.retained.description = row.description
        self.retained.next_seq = max(1, row.next_seq)
        if row.began is not None:
            self.retained.began = LiveStart(max(1, row.began.first_seq), row.began.age_ms)
        self.retained.recent = row.recent
        return not row.more

    def _add(self, part: EventPart) -> None:
        if part.offset == 0:
            self.part_seq = part.seq
            self.part.clear()
        if part.seq <= self.after or part.seq != self.part_seq or part.offset != len(self.part):
            raise FrameRejected("decode", "retained values out of order")
        if not 4 <= part.size <= EVENT_BYTES_MAX or not part.data or part.offset + len(part.data) > part.size:
            raise FrameRejected("decode", "a retained value of a wrong size")
        self.part += part.data
        if len(self.part) == part.size:
            self.retained.events.append(RetainedEvent.parse(part.seq, bytes(self.part)))
            self.after = part.seq
            self.part_seq = 0
            self.part.clear()

    def query(self) -> WantedRoute:
        """Return the entry for this route in the next query."""
        return WantedRoute(self.address, self.form, self.after, self.part_seq, len(self.part), self.schema_id)

    def fail(self, error: MeshfoldError) -> None:
        """Fail the fetch with an error."""
        if not self.result.done():
            self.result.set_exception(error)


class RetainedClient:
    """Fetches the retained values for the bridges of one node."""

    def __init__(self, scope: Scope, requester: Requester, directory: Directory) -> None:
        self._requester = requester
        self._directory = directory
        self._queues: dict[bytes, deque[_Fetch]] = {}
        self._scope = scope

    async def fetch(
        self, owner: bytes, route: Route[Any], form: Literal["d", "m"], after: int = 0
    ) -> RetainedValues:
        """Fetch the newest event of every key of a route from the owner with this tag.

        :param form: `d` for whole events, `m` for metadata only
        :param after: omit events up to this sequence number
        :raises TransportTimeout: if the owner does not respond in time
        :raises GrantDenied: if it does not let this node read the route
        :raises FrameRejected: if the response is malformed or not authentic
        """
        loop = asyncio.get_running_loop()
        fetch = _Fetch(
            route.address, form, after, route.schema.id, loop.create_future(), loop.time() + FETCH_S
        )
        queue = self._queues.get(owner)
        if queue is None:
            queue = self._queues[owner] = deque()
            self._scope.isolate("fetching retained values", self._run(owner, queue))
        queue.append(fetch)
        return await fetch.result

    async def _run(self, owner: bytes, queue: deque[_Fetch]) -> None:
        """Query an owner until its queue is empty."""
        try:
            while queue:
                batch = [queue.popleft() for _ in range(min(PAGE_ROUTES_MAX, len(queue)))]
                try:
                    await self._query(owner, batch, queue)
                except MeshfoldError as error:
                    for fetch in batch:
                        fetch.fail(error)
        finally:
            del self._queues[owner]
            for fetch in queue:
                fetch.result.cancel()

    async def _query(self, owner: bytes, batch: list[_Fetch], queue: deque[_Fetch]) -> None:
        identity = self._directory.lookup(owner)
        if identity is None:
            raise TransportTimeout("the owner is not known yet", timeout_s=0)
        query = RetainedQuery([fetch.query() for fetch in batch])
        answer = await self._requester.ask(identity, RETAINED, query)
        if len(answer.routes) != len(batch):
            raise FrameRejected("decode", "the response does not match the query for retained values")
        progress = False
        for fetch, row in zip(batch, answer.routes, strict=True):
            try:
                if row.denied:
                    raise FrameRejected("grant", row.denied)
                before = fetch.after, len(fetch.part)
                done = fetch.take(answer.incarnation, row)
            except FrameRejected as error:
                fetch.fail(error)
            else:
                progress |= done or before != (fetch.after, len(fetch.part))
                self._continue(fetch, queue, done=done)
        if queue and not progress:
            await asyncio.sleep(PAUSE_S)

    def _continue(self, fetch: _Fetch, queue: deque[_Fetch], *, done: bool) -> None:
        """Return the result if it is complete, else queue the rest."""
        if done:
            if not fetch.result.done():
                fetch.result.set_result(fetch.retained)
        elif asyncio.get_running_loop().time() > fetch.deadline:
            fetch.fail(
                TransportTimeout(
                    f"not all retained values of {fetch.address} arrived in time", timeout_s=FETCH_S
                )
            )
        else:
            queue.append(fetch)
