"""Fetches the values that the owners of routes retain: the newest event of every key.

The queries of many bridges to one owner are combined, so a thousand routes take a few round trips.
"""

from __future__ import annotations

import asyncio
import struct
from base64 import b64decode
from collections import deque
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

from meshfold.core.concurrency.tasks import BackgroundTasks
from meshfold.core.errors import FrameRejected, MeshfoldError, TransportTimeout
from meshfold.mesh.member.directory import Directory
from meshfold.mesh.rpc.requester import Requester

__all__ = ("ROUTES_MAX", "Retained", "RetainedClient", "RetainedEvent")

#: Routes in one query.
ROUTES_MAX: Final = 1024
#: Timeout of one query, in seconds.
ANSWER_S: Final = 3.0
#: If a grant limits the rate, the values arrive in parts: seconds before the next query, and for all of them.
PAUSE_S: Final = 0.25
FETCH_S: Final = 10.0
#: The largest sequence number of an event.
SEQ_MAX: Final = 2**63 - 1
#: The largest event that is accepted, with its metadata. No frame can have a larger one.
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


@dataclass(slots=True)
class Retained:
    """The values that an owner retains of one route."""

    #: the incarnation of the owner that published them
    incarnation: bytes = b""
    schema_id: bytes = b""
    #: events from this number on are sent live
    next_seq: int = 1
    #: in the order of their numbers
    events: list[RetainedEvent] = field(default_factory=list[RetainedEvent])
    #: the first number that it sent live, and how many ms before its answer; None if that is unknown
    began: tuple[int, int] | None = None


@dataclass(slots=True)
class _Fetch:
    """One route that is fetched, and how much of it has arrived."""

    address: str
    form: Literal["d", "m"]
    after: int
    result: asyncio.Future[Retained]
    deadline: float
    found: Retained = field(default_factory=Retained)
    #: the beginning of an event that is too large for one answer, and its number
    part: bytearray = field(default_factory=bytearray)
    part_seq: int = 0

    def take(self, incarnation: bytes, row: dict[str, Any]) -> bool:
        """Apply one answer. Return whether it was the last.

        :raises FrameRejected: with reason `decode` if it does not continue what has arrived
        """
        if self.found.incarnation != incarnation:
            # The owner was restarted meanwhile.
            self.found = Retained(incarnation)
            self.after = 0
            self.part_seq = 0
            self.part.clear()
        for seq, at, size, data in row["parts"]:
            self._add(int(seq), int(at), int(size), b64decode(data))
        self.found.schema_id = bytes.fromhex(row["schema"])
        self.found.next_seq = max(1, int(row["next"]))
        if self.found.next_seq > SEQ_MAX or self.after > SEQ_MAX:
            raise FrameRejected("decode", "a retained value with a sequence number that is too large")
        if row.get("began"):
            first_seq, age_ms = map(int, row["began"])
            self.found.began = max(1, first_seq), age_ms
        return not row["more"]

    def _add(self, seq: int, at: int, size: int, data: bytes) -> None:
        if at == 0:
            self.part_seq = seq
            self.part.clear()
        if seq <= self.after or seq != self.part_seq or at != len(self.part):
            raise FrameRejected("decode", "retained values out of order")
        if not 4 <= size <= EVENT_BYTES_MAX or not data or at + len(data) > size:
            raise FrameRejected("decode", "a retained value of a wrong size")
        self.part += data
        if len(self.part) == size:
            self.found.events.append(RetainedEvent.parse(seq, bytes(self.part)))
            self.after = seq
            self.part_seq = 0
            self.part.clear()

    def query(self) -> list[Any]:
        """Its row of the next query."""
        return [self.address, self.form, self.after, self.part_seq, len(self.part)]

    def fail(self, error: MeshfoldError) -> None:
        """End it with an error."""
        if not self.result.done():
            self.result.set_exception(error)


class RetainedClient:
    """Fetches the retained values for the bridges of one node."""

    def __init__(self, requester: Requester, directory: Directory) -> None:
        self._requester = requester
        self._directory = directory
        self._queues: dict[bytes, deque[_Fetch]] = {}
        self._jobs = BackgroundTasks()

    async def fetch(self, owner: bytes, address: str, form: Literal["d", "m"], after: int = 0) -> Retained:
        """Fetch the newest event of every key of a route from the owner with this tag.

        :param form: `d` for whole events, `m` for metadata only
        :param after: leave out events up to this number
        :raises TransportTimeout: if the owner does not answer in time
        :raises GrantDenied: if it does not let this node read the route
        :raises FrameRejected: if the answer is malformed or not authentic
        """
        loop = asyncio.get_running_loop()
        fetch = _Fetch(address, form, after, loop.create_future(), loop.time() + FETCH_S)
        queue = self._queues.get(owner)
        if queue is None:
            queue = self._queues[owner] = deque()
            self._jobs.start(self._run(owner, queue))
        queue.append(fetch)
        return await fetch.result

    async def _run(self, owner: bytes, queue: deque[_Fetch]) -> None:
        """Query an owner until its queue is empty."""
        try:
            while queue:
                batch = [queue.popleft() for _ in range(min(ROUTES_MAX, len(queue)))]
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
        args = {"routes": [fetch.query() for fetch in batch]}
        answer = await self._requester.ask(identity, "retained", args, ANSWER_S)
        progress = False
        for fetch, row in zip(batch, _rows(answer, len(batch)), strict=True):
            try:
                if row.get("denied"):
                    raise FrameRejected("grant", str(row["denied"]))
                before = fetch.after, len(fetch.part)
                done = fetch.take(bytes.fromhex(answer["incarnation"]), row)
            except FrameRejected as error:
                fetch.fail(error)
            except (KeyError, TypeError, ValueError) as error:
                fetch.fail(FrameRejected("decode", f"retained values: {error}"))
            else:
                progress |= before != (fetch.after, len(fetch.part))
                self._continue(fetch, queue, done=done)
        if queue and not progress:
            await asyncio.sleep(PAUSE_S)

    def _continue(self, fetch: _Fetch, queue: deque[_Fetch], *, done: bool) -> None:
        """Return the result if it is complete, else queue the rest."""
        if done:
            if not fetch.result.done():
                fetch.result.set_result(fetch.found)
        elif asyncio.get_running_loop().time() > fetch.deadline:
            fetch.fail(TransportTimeout(f"not all of {fetch.address} came", timeout_s=FETCH_S))
        else:
            queue.append(fetch)

    async def close(self) -> None:
        """Cancel the queries."""
        await self._jobs.close()


def _rows(answer: dict[str, Any], count: int) -> list[dict[str, Any]]:
    rows = answer.get("routes")
    if not isinstance(rows, list) or len(rows) != count or not all(isinstance(one, dict) for one in rows):
        raise FrameRejected("decode", "no answer about retained values")
    return rows
