"""The connection loop of a source: it reconnects after failures and, with failover, holds a lease.

Invariants:
- Each `open` of the connector is followed by exactly one `close`.
- Any exception from the connector is reported as a problem, with secrets redacted, until the connector
  recovers. It never stops the node.
"""

import asyncio
import contextlib
from abc import abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any, Final, Literal

from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import Backoff
from meshfold_core.errors import MeshfoldError, NotLeader
from meshfold_core.model.clocks import SystemClock
from meshfold_core.model.route import Route
from meshfold_core.ports.connectors import Setup
from meshfold_mesh.live import Bridge
from meshfold_mesh.protocol.report import ConnectorRow
from meshfold_mesh.rpc.election import Election

__all__ = ("BACKOFF", "CLOSE_S", "OPEN_S", "ConnectorRunner", "is_cancelled")

#: The backoff between connection attempts.
BACKOFF: Final = Backoff(0.2, 5.0)
#: Seconds that `open` and `close` may take.
OPEN_S: Final = 30.0
CLOSE_S: Final = 5.0
LEASE_S: Final = 5.0


class ConnectorRunner(Bridge):
    """Runs one connector until it is closed.

    It is ready while the connector is connected, or while another node runs the connector.

    :param election: None without failover
    """

    def __init__(
        self,
        parent: Scope,
        name: str,
        route: Route[Any],
        election: Election | None,
    ) -> None:
        super().__init__(route, parent, f"the source {name}")
        self.name = name
        self._election = election
        self._tally: Counter[str] = Counter()
        self._phase: Literal["connecting", "connected", "standby"] = "connecting"
        self._last_error = ""
        self._worked_ms = 0
        self._pauses = BACKOFF.delays()

    def start(self) -> None:
        """Start connecting. Thread-safe."""
        self._scope.spawn_threadsafe("connecting", self._work if self._election is None else self._campaign)

    @abstractmethod
    async def _work(self) -> None:
        """Call `_connection` in a loop until cancelled."""

    @abstractmethod
    async def _prepare_standby(self) -> None:
        """Do what each node with failover must have done, also one that never wins."""

    async def _campaign(self) -> None:
        assert self._election is not None
        while True:
            self._phase = "standby"
            self._scope.clear("connection")
            self._recover()
            try:
                await self._prepare_standby()
                async with self._election.lead(lease=LEASE_S):
                    self._scope.clear("election")
                    self._phase = "connecting"
                    await self._work()
            except NotLeader:
                self._tally["leases_lost"] += 1
            except MeshfoldError as error:
                self._fail(error)
                text = f"{self._what} cannot take part in its election: {error}"
                self._scope.report("election", text, is_rejection=not error.retryable)
                await asyncio.sleep(LEASE_S)

    async def _connection(
        self, setup: Setup, use: Callable[[], Awaitable[None]], close: Callable[[], Awaitable[None]]
    ) -> None:
        """Open and use the connector until that fails, and close it."""
        try:
            await use()
        except Exception as error:  # noqa: BLE001 - each library has errors of its own
            if is_cancelled():
                # Some libraries turn a cancellation into an error.
                raise asyncio.CancelledError from None
            self._disconnected(setup.describe(error))
            self._scope.record_exception(self._what, error, setup.redact)
        except asyncio.CancelledError:
            if is_cancelled():
                raise
            self._disconnected("it awaited something that was cancelled")
        finally:
            self._phase = "connecting"
            with contextlib.suppress(Exception):
                async with asyncio.timeout(CLOSE_S):
                    await close()

    async def _back_off(self) -> None:
        await asyncio.sleep(next(self._pauses))

    def _disconnected(self, reason: str) -> None:
        self._tally["failures"] += 1
        self._last_error = reason
        self._scope.report("connection", f"{self._what} has failed, and is reconnecting: {reason}")
        self._state = "starting"
        self._decided.clear()

    def _connected(self) -> None:
        self._phase = "connected"
        self._tally["connections"] += 1
        self._recover()

    def _worked(self) -> None:
        """Record a successful exchange of data with the peer."""
        self._worked_ms = SystemClock.wall_ns() // 1_000_000
        self._pauses = BACKOFF.delays()
        self._scope.clear("connection")

    def _why_not_ready(self) -> str:
        return self._last_error or "its peer has not responded yet"

    @property
    def counters(self) -> dict[str, Any]:
        """See `Node.source`."""
        return Counter(self._tally)

    def row(self) -> ConnectorRow:
        """Return this connector's row in the node's report."""
        return ConnectorRow(
            name=self.name,
            kind="source",
            route=self.route.text,
            state=self._phase,
            counters=dict(self.counters),
            worked_ms=self._worked_ms or None,
        )


def is_cancelled() -> bool:
    """Return whether the running task is being cancelled."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0
