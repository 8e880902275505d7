"""`CursorRead`: the base of the bridges that read every event of a route into a graph."""

from __future__ import annotations

import asyncio
import contextlib
from abc import abstractmethod
from typing import Any, Final

from meshfold.core import Graph, Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import DecodeError, MeshfoldError, SchemaMismatch
from meshfold.core.model.registry import Taint
from meshfold.mesh.live.batch import Batch
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.store.committer import Committer
from meshfold.mesh.store.cursor import Cursor
from meshfold.mesh.store.incoming import DurableRead
from meshfold.mesh.store.log import DurableLog
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.progress import OpenBatch

__all__ = ("CursorRead",)

#: Seconds between two looks at the schema of a route whose events need a newer program.
NEWER_S: Final = 5.0


class CursorRead(DurableRead):
    """Takes one batch after the other from a cursor. It is ready when it has taken the first, or found that there is none.

    :param graph: None is that of the node
    """

    def __init__(
        self,
        me: ThisNode,
        records: Records,
        scope: Scope,
        log: DurableLog,
        committer: Committer,
        route: Route[Any],
        options: ReadOptions,
        graph: Graph | None = None,
    ) -> None:
        super().__init__(graph or me.graph, me.clock, records.refusals, scope, log, route, options)
        self._problems = records.problems
        self.cursor = Cursor(self._scope, log, committer, route, options)
        #: it has taken all that was stored before this time of the event loop. None until it has caught up
        self.read_until_s: float | None = None

    @abstractmethod
    async def _begin(self) -> None:
        """Open and start the cursor. It is called again after an error."""

    @abstractmethod
    async def _wait_for_room(self) -> None:
        """Return when the next batch may be taken."""

    @abstractmethod
    async def _take(self, opened: OpenBatch, taints: list[Taint]) -> None:
        """Hand the events to the user's code. Raises `SchemaMismatch` or `DecodeError` if the pending ones cannot be used."""

    def _finish_rest(self, opened: OpenBatch) -> None:
        """Finish the events of a batch that `_take` has not handed over."""
        self.cursor.finish(opened, range(0), len(opened.pending))

    async def _read(self) -> None:
        if self._follower is None:
            await self._begin()
            self._follower = self.cursor.follower
        cursor = self.cursor
        is_checked = False
        while True:
            if not is_checked and cursor.follower.entries.is_open:
                is_checked = True
                self._check_contract(cursor.follower)
                self._check_expired()
                cursor.changed.set()
            if cursor.follower.caught_up:
                cursor.caught_up()
                self._working()
                self.read_until_s = cursor.follower.read_until_s or self.read_until_s
            await self._wait_for_room()
            if (opened := await cursor.next()) is not None:
                await self._take_or_bury(opened)

    def _check_expired(self) -> None:
        follower = self.cursor.follower
        state = follower.entries.following.routes.get(self.route.address)
        is_ahead = follower.position.ahead.get(self.route.address, 0) > 0
        if state is not None and not is_ahead and 0 < follower.position.anchor.seq < state.expired_seq:
            what = f"events of {self.route.text} expired before {self.options.name} had read them: keep more, or read sooner"
            what += " (this is shown until the node restarts)"
            self._problems.report(f"expired {self.route.address}", what)

    async def _take_or_bury(self, opened: OpenBatch) -> None:
        batch = opened.batch
        if batch.missed:
            self._drop(batch, batch.loss_reason, batch.missed)
        if batch.late:
            self._drop(batch, "link_loss", -batch.count)
        count = len(opened.pending)
        repeats = self.cursor.redelivers
        try:
            await self._take(opened, [Taint.DELIVERY_DUPLICATED] if repeats else [])
        except SchemaMismatch as error:
            await self._give_up_schema(opened, error, count)
            self._finish_rest(opened)
        except DecodeError as error:
            self._refusals.reject("batch", self.route.text)
            if self.options.name is None:
                self._drop(batch, "link_loss", count)
            else:
                self._bury(batch, error.what, count)
            self._finish_rest(opened)

    async def _give_up_schema(self, opened: OpenBatch, error: SchemaMismatch, count: int) -> None:
        """One of the routes that placeholders match must not stop the others."""
        batch = opened.batch
        is_match = bool(self.route.placeholders)
        if self.options.name is not None:
            if not is_match:
                await self._wait_while_newer(batch, error)
            self._bury(batch, error.what, count)
        elif is_match:
            self._drop(batch, "schema", count)
            self._scope.report("schema", f"events of {batch.route.text} are dropped: {error}")
        else:
            raise error

    def _bury(self, batch: Batch, reason: str, count: int = 1) -> None:
        """Give up events that were not delivered."""
        self._drop(batch, "dead_letter", count)
        self.cursor.bury(batch, reason)

    async def _wait_while_newer(self, batch: Batch, error: SchemaMismatch) -> None:
        """Wait while the producers have a higher version than this program. Then the next one will read their events."""
        while await self._is_outdated(batch):
            self._fail(error)
            what = f"the reader {self.options.name} waits for a program with a newer version of its schema: {error}"
            self._scope.report("schema", what)
            await asyncio.sleep(NEWER_S)
        self._scope.clear("schema")
        self._working()

    async def _is_outdated(self, batch: Batch) -> bool:
        while True:
            with contextlib.suppress(MeshfoldError):
                return await self._log.awaits_newer_program(batch)
            await asyncio.sleep(NEWER_S)

    async def _close(self) -> None:
        await super()._close()
        if self._follower is not None and self.options.name is not None:
            await self._save_last()

    async def _save_last(self) -> None:
        await self.cursor.save_last()
