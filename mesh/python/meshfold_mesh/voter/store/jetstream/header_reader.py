"""Reads the headers of all new messages of a stream, for the ledger.

The broker pushes each message as it is stored, so that a small mesh is counted at once and an idle one costs
nothing. Waking up for a message costs more than counting it, though. While a fleet is writing, the headers
are therefore pulled in rounds.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.durable.client.entry_reader import EntryReader
from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.voter.store.jetstream.header_puller import HeaderPuller

__all__ = ("HeaderReader",)

#: Seconds for which pushed messages are collected.
COLLECT_S: Final = 0.01
#: Seconds between two rounds.
ROUND_S: Final = 1.0
#: A fleet is writing if the messages of so many seconds have this many subjects.
FLEET_S: Final = 5.0
FLEET_SUBJECTS: Final = 32
#: Seconds after that for which the rounds continue. Each new consumer makes all writers check their rows, so
#: a fleet that writes once in a few minutes must not cause one each time.
QUIET_S: Final = 600.0


class HeaderReader:
    """One task at a time may use it.

    :param pushed: reads from a push consumer
    :param create_puller: returns a puller that is not open yet; None while the broker cannot create one
    """

    def __init__(self, pushed: EntryReader, create_puller: Callable[[], HeaderPuller | None]) -> None:
        self._pushed = pushed
        self._create_puller = create_puller
        self._now = asyncio.get_running_loop().time
        #: None while the messages are pushed
        self._puller: HeaderPuller | None = None
        self._pulled: deque[StreamMessage] = deque()
        self._round_at = 0.0
        self._is_awaited = asyncio.Event()
        self._last: StreamMessage | None = None
        self._had_messages = False
        #: the subjects since a time, and until when a fleet counts as writing
        self._subjects: set[str] = set()
        self._subjects_since = self._now()
        self._fleet_until = 0.0
        #: whether no message was stored after the last one that `next` has returned, as far as is known
        self.is_at_end = False

    @property
    def has_caught_up(self) -> bool:
        """Like `is_at_end`, but newer messages may have arrived."""
        return self.is_at_end or (self._puller is None and self._pushed.caught_up)

    def hurry(self) -> None:
        """Begin the next round now, because somebody waits for the count."""
        self._is_awaited.set()

    async def next(self, count_max: int) -> list[StreamMessage]:
        """Return the next messages, or none after a second. It raises the errors of `EntryReader.open`."""
        if (self._now() < self._fleet_until) == (self._puller is None) and not self._pulled:
            await (self._begin_rounds() if self._puller is None else self._end_rounds())
        puller = self._puller
        messages = await (
            self._next_pushed(count_max) if puller is None else self._next_pulled(puller, count_max)
        )
        self._had_messages = bool(messages)
        if messages:
            self._last = messages[-1]
            self._record_subjects(messages)
        return messages

    async def _next_pushed(self, count_max: int) -> list[StreamMessage]:
        pushed = self._pushed
        if self._had_messages and self.is_at_end:
            await asyncio.sleep(COLLECT_S)
        first = await pushed.poll()
        messages = [] if first is None else [first, *pushed.take_upcoming(count_max - 1)]
        self.is_at_end = pushed.caught_up and not pushed.has_more
        return messages

    async def _next_pulled(self, puller: HeaderPuller, count_max: int) -> list[StreamMessage]:
        if not self._pulled:
            if self.is_at_end:
                await wait_for_event(self._is_awaited, self._round_at - self._now())
            self._is_awaited.clear()
            self._round_at = self._now() + ROUND_S
            try:
                self._pulled.extend(await puller.pull())
            except MeshfoldError:
                await self._end_rounds()
                return []
        messages = [self._pulled.popleft() for _ in range(min(count_max, len(self._pulled)))]
        self.is_at_end = not self._pulled and not (messages and messages[-1].left)
        return messages

    def _record_subjects(self, messages: list[StreamMessage]) -> None:
        now = self._now()
        if now - self._subjects_since >= FLEET_S:
            self._subjects.clear()
            self._subjects_since = now
        if len(self._subjects) < FLEET_SUBJECTS:
            self._subjects.update(message.subject for message in messages)
            if len(self._subjects) >= FLEET_SUBJECTS:
                self._fleet_until = now + QUIET_S

    async def _begin_rounds(self) -> None:
        self._puller = self._create_puller()
        try:
            if self._puller is not None and self._last is not None:
                await self._puller.open(self._last.seq)
                await self._pushed.close()
                self.is_at_end = False
                return
        except MeshfoldError:
            pass  # The push consumer continues, and its reader reports a broker that does not work.
        await self._close_puller()

    async def _end_rounds(self) -> None:
        await self._close_puller()
        self.is_at_end = self._pushed.caught_up = False
        if self._last is not None:
            self._pushed.skip_to(self._last.stream_offset)

    async def _close_puller(self) -> None:
        puller, self._puller = self._puller, None
        self._fleet_until = 0.0
        if puller is not None:
            await puller.close()

    async def close(self) -> None:
        """Stop the delivery."""
        try:
            await self._pushed.close()
        finally:
            await self._close_puller()
