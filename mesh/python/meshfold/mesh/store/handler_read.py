"""`HandlerRead`: reads every event of a route for a handler. The events do not enter the graph, so each handler has its own position."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from typing import Any

from msgspec.structs import replace

from meshfold.core import Event, Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import DecodeError, MeshfoldError
from meshfold.core.model.registry import Action, Taint
from meshfold.mesh.live.handler_calls import FOR_EVER, HandlerCalls
from meshfold.mesh.live.handler_spec import HandlerSpec
from meshfold.mesh.live.lanes import WaitingEvent
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.readers import ReaderOrder
from meshfold.mesh.protocol.route_rows import FlowRow
from meshfold.mesh.store.accounts import Account
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.cursor_read import CursorRead
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.progress import OpenBatch

__all__ = ("HandlerRead",)

#: The batch of an event, the numbers of its unfinished events, and the account of its producer.
_Ticket = tuple[OpenBatch, set[int], Account]


class HandlerRead(CursorRead):
    """A named `at_least_once` reader that calls a function. Implements `EventSource`."""

    def __init__(
        self,
        me: ThisNode,
        trust: MeshTrust,
        records: Records,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        route: Route[Any],
        options: ReadOptions,
        spec: HandlerSpec,
    ) -> None:
        super().__init__(me, records, scope, log, committer, route, options)
        self._me = me
        self._recorder = records.recorder
        self._trust = trust
        self._spec = spec
        self._tally: Counter[str] = Counter()
        self._newest: Event[Any] | None = None
        # Added before the reader's cleanup, so the calls go on until that has waited for them.
        self._handling = self._scope.child("handling")
        self._renew_calls()

    def _renew_calls(self) -> None:
        self._calls_scope = self._handling.child("handler")
        what = f"the handler {self._spec.name} of {self.route.text}"
        retry = self._spec.retry or FOR_EVER
        self._calls = HandlerCalls[_Ticket](
            self._graph, self._recorder, self._calls_scope, self._spec, retry, self, what, self._tally
        )

    async def _begin(self) -> None:
        if not self._trust.allows(Action.OWN, self.route):
            self._trust.require(Action.PAYLOAD_OPEN, self.route)
        await self._open_cursor()
        await self.cursor.start(saves=True)

    async def _open_cursor(self) -> None:
        await self.cursor.open()

    async def _wait_for_room(self) -> None:
        await self._calls.wait_for_room()

    async def _take(self, opened: OpenBatch, taints: list[Taint]) -> None:
        batch = opened.batch
        events = self._intake.events(batch, taints)
        if [event.seq for event in events] != list(opened.pending):
            raise DecodeError(
                "the batch has other events than its frame says",
                reason="batch",
                schema=self.route.schema.name,
            )
        verdicts = self.cursor.verdicts(opened)
        pending = {event.seq for event in events if not self.cursor.was_finished(opened, event.seq)}
        account = self._accounts.of(batch)
        account.offered += len(pending)
        account.pending += len(pending)
        self._frames += 1
        self.rate.note(self._clock.mono_ns(), len(pending), None)
        ticket = opened, pending, account
        self.cursor.finish(opened, pending, 0)
        for event in [event for event in events if event.seq in pending]:
            reason = verdicts.get(event.seq) or self._why_unusable(event, opened)
            if reason is None:
                self._calls.add(event, ticket)
                self._newest = event
            else:
                self._put_aside(event, ticket, reason)
        self._working()

    def _why_unusable(self, event: Event[Any], opened: OpenBatch) -> str | None:
        if event.payload is None and opened.batch.schema_id != self.route.schema.id:
            return "its value cannot be converted to this schema"
        if event.payload is None and self._spec.takes_events:
            return None
        try:
            _ = event.value
        except MeshfoldError as error:
            return error.what
        return None

    def handled(self, events: Sequence[WaitingEvent[_Ticket]]) -> None:
        """Let the position pass events."""
        for waiting in events:
            opened, pending, account = waiting.ticket
            pending.remove(waiting.event.seq)
            account.pending -= 1
            account.delivered += 1
            self.cursor.finish(opened, pending, 1)
        self._delivered += len(events)

    def given_up(self, waiting: WaitingEvent[_Ticket], reason: str) -> None:
        """Make a dead letter of an event."""
        self._put_aside(waiting.event, waiting.ticket, reason)

    def _put_aside(self, event: Event[Any], ticket: _Ticket, reason: str) -> None:
        opened, pending, account = ticket
        pending.remove(event.seq)
        account.pending -= 1
        account.offered -= 1
        self._bury(opened.part(event.seq, event.seq), reason)
        self.cursor.finish(opened, pending, 1)

    def guard(self, event: Event[Any]) -> AbstractAsyncContextManager[None] | None:
        """See `CrashGuard.alone`."""
        guard = self.cursor.guard
        return guard.alone(event.id) if guard.is_careful else None

    async def _obey(self, order: ReaderOrder) -> None:
        await self._calls.stop()
        await self._calls_scope.close()
        await self.cursor.follower.close()
        self.cursor.obey(order)
        self._accounts.withdraw_pending()
        self._renew_calls()

    def latest(self) -> Event[Any] | None:
        """The newest event that was read."""
        return self._newest

    def flow(self, reader: str) -> list[FlowRow]:
        """The accounting, as that of a task with the handler's name. An event is pending until the handler has returned."""
        return [replace(row, task=self._spec.name) for row in super().flow(reader)]

    @property
    def counters(self) -> dict[str, Any]:
        """Those of every named reader, and those of `Handler.counters`."""
        own = {
            "handled": self._tally["handled"],
            "failed": self._tally["failed"],
            "waiting": self._calls.waiting,
        }
        return super().counters | own

    async def _await_observers(self) -> None:
        await self._calls.stop()
        await self._calls_scope.close()
