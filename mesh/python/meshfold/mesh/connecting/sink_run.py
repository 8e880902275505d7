"""`SinkRun`: gives a sink the stored events of a route. Each connection has a reader of its own.

So after a failure no event waits in memory. The next reader begins where the peer says that it is, also if that is earlier, as after
the restore of a backup.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from meshfold.core import Event
from meshfold.core.concurrency.scope import Scope
from meshfold.core.concurrency.tasks import first_of
from meshfold.core.errors import Rejected
from meshfold.core.ports.connectors import Setup, Sink
from meshfold.mesh.connecting.options import SinkOptions
from meshfold.mesh.connecting.run import OPEN_S, ConnectorRun
from meshfold.mesh.live.handler_spec import HandlerSpec
from meshfold.mesh.rpc.election import Election
from meshfold.mesh.store.options import ReadOptions
from meshfold.mesh.store.position import Position
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.mesh.store.sink_read import SinkRead

__all__ = ("SinkRun",)

#: Seconds between two looks whether a sink that has failed has nothing left to write.
LOOK_S: Final = 1.0


class SinkRun(ConnectorRun):
    """See `Node.sink`."""

    def __init__(
        self,
        node: str,
        parent: Scope,
        routes: DurableRoutes,
        sink: Sink,
        options: SinkOptions,
        election: Election | None,
    ) -> None:
        super().__init__(parent, "sink", options.name, node, options.route, election)
        self._routes = routes
        self._sink = sink
        self._options = options
        self._reader: SinkRead | None = None

    async def _work(self) -> None:
        while True:
            setup = Setup(self.name, self._client, self.route)
            await self._connection(setup, partial(self._use, setup), self._sink.close)
            await self._pause()

    async def _use(self, setup: Setup) -> None:
        options = self._options
        async with asyncio.timeout(OPEN_S):
            stored = await self._sink.open(setup)
        start = None if stored is None else Position.decode(stored) if stored else Position()
        failure: asyncio.Future[Exception] = self._loop.create_future()
        write = partial(self._write, setup, failure)
        spec = HandlerSpec(write, self.name, True, True, 1, None, options.batch, options.linger_s)
        async with self._scope.child("reading") as scope:
            reader = self._reader = self._routes.read_for_sink(
                scope, self.route, ReadOptions("at_least_once", self.name, None), spec, start
            )
            self._connected()
            raise await first_of(asyncio.shield(failure), self._watch(reader))

    async def _watch(self, reader: SinkRead) -> Exception:
        """End the problem of an earlier failure if nothing waits. A sink that opens, and fails at each write, keeps it."""
        while True:
            await asyncio.sleep(LOOK_S)
            counters = reader.counters
            if counters["caught_up"] and not counters["waiting"] or reader.state == "starting":
                self._scope.clear("connection")

    async def _write(
        self, setup: Setup, failure: asyncio.Future[Exception], events: Sequence[Event[Any]]
    ) -> None:
        reader = self._reader
        assert reader is not None
        try:
            position = await reader.position_behind(events)
            async with asyncio.timeout(self._options.timeout_s):
                await self._sink.write(events, position)
        except Rejected as error:
            self._tally["rejected"] += len(events) == 1
            raise Rejected(setup.describe(error)) from None
        except Exception as error:  # noqa: BLE001 - `_use` raises it
            reader.abandon()
            failure.set_result(error)
            # The events stay unfinished. Closing the reader cancels this call.
            await self._loop.create_future()
        self._tally["written"] += len(events)
        self._tally["batches"] += 1
        self._worked()
