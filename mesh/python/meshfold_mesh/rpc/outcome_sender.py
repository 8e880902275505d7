"""`OutcomeSender`: responds to the calls of one message, so that a slow call delays no other."""

import asyncio

from meshfold_mesh.protocol.invocations import (
    MESSAGE_BYTES,
    IndexedOutcome,
    InvocationOutcome,
    InvocationOutcomes,
)
from meshfold_mesh.rpc.responder import ResponseParts

__all__ = ("OutcomeSender",)


class OutcomeSender:
    """The outcomes of one turn of the event loop share a message.

    :param count: the number of calls. Each needs one `add` or `reject`
    """

    def __init__(self, parts: ResponseParts[InvocationOutcomes], count: int) -> None:
        self._parts = parts
        self._missing = count
        self._ready: list[IndexedOutcome] = []
        self._ready_bytes = 0
        self._loop = asyncio.get_running_loop()
        self._last: asyncio.Future[InvocationOutcomes] = self._loop.create_future()

    def add(self, index: int, outcome: InvocationOutcome) -> None:
        """Send the outcome of a call soon."""
        answer = outcome.answer
        size_bytes = len(answer.data) + len(answer.description) if answer else 0
        # The text of an error is bounded, but can be long.
        self._add(IndexedOutcome(index, outcome), size_bytes if outcome.error is None else MESSAGE_BYTES // 8)

    def reject(self, index: int, error: Exception) -> None:
        """Send why a call has not run. Its caller is charged as for a rejected request."""
        self._add(IndexedOutcome(index, None, self._parts.reject(error)), MESSAGE_BYTES // 64)

    def _add(self, outcome: IndexedOutcome, size_bytes: int) -> None:
        if self._ready_bytes + size_bytes > MESSAGE_BYTES:
            self._send()
        self._missing -= 1
        self._ready.append(outcome)
        self._ready_bytes += size_bytes
        if not self._missing and not self._last.done():
            self._last.set_result(self._take())
        elif len(self._ready) == 1:
            self._loop.call_soon(self._send)

    def _take(self) -> InvocationOutcomes:
        ready = self._ready
        self._ready = []
        self._ready_bytes = 0
        return InvocationOutcomes(ready)

    def _send(self) -> None:
        if self._ready:
            self._parts.send(self._take())

    async def last(self) -> InvocationOutcomes:
        """Wait for all outcomes, and return those that were not sent."""
        return await self._last
