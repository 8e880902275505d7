"""`EarlierRuns`: what runs with this node's name have stored on a route, without this disk knowing of it.

These are the runs of the retired nodes that it replaces, and those that a restore has lost. Either way, its
sources and pipelines continue from an earlier position, and may publish the same events again.
"""

from __future__ import annotations

import asyncio
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.disk.restores import Restore
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.durable.history.stored_events import StoredEvents
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_mesh.member.this_node import ThisNode

__all__ = ("QUERY_S", "RECENT_NS", "EarlierRuns")

#: Seconds for which a query may make no progress, and between two queries.
QUERY_S: Final = 30.0
RETRY_S: Final = 5.0
#: Seconds that input waits for the check for a restore: until the node is connected, and for each later step.
CONNECT_S: Final = 5.0
CHECK_S: Final = 30.0
#: For this long, input that may be a repeat also waits while the node is offline.
RECENT_NS: Final = 8 * 86_400 * 10**9


class EarlierRuns:
    """Those of one producer, on a route that is not local.

    :param producer_id: that of a task, or None for sources
    :param supersedes: whether this run supersedes what the node itself has stored
    """

    def __init__(
        self,
        me: ThisNode,
        routes: DurableRoutes,
        writer: RouteWriter,
        producer_id: ProducerId | None = None,
        *,
        supersedes: bool = False,
    ) -> None:
        self._me = me
        self._routes = routes
        self._restores = routes.log.restores
        self._writer = writer
        self._producer_id = producer_id
        self._supersedes = supersedes
        self._is_loaded = False
        self._has_waited = not self._restores.is_possible
        self.restore: Restore | None = None
        self.replaced_ns = 0 if me.predecessors is None else me.predecessors.replaced_ms * 10**6
        #: None until `fetch` has succeeded
        self.stored: StoredEvents | None = None

    @property
    def until_ns(self) -> int:
        """When they had all ended, or 0 if there are none."""
        return max(self.replaced_ns, 0 if self.restore is None else self.restore.found_ns)

    @property
    def is_recent(self) -> bool:
        """Whether they have ended within `RECENT_NS`."""
        return self._me.clock.now_ms() * 10**6 < self.until_ns + RECENT_NS

    @property
    def is_online(self) -> bool:
        """Whether `fetch` can be expected to return soon."""
        return self._routes.log.policy_sync.hears_voters

    @property
    def _online_by_ms(self) -> float:
        """After connecting, a node needs several more round trips until it is online."""
        return self._me.started_mono_ms + 1000 * (CHECK_S if self._routes.log.is_connected else CONNECT_S)

    def gap_before(self, first_ns: int) -> tuple[int, int] | None:
        """Return the times from the retirement of a predecessor to the first reading that this node replays.

        Readers find the gap up to the retirement themselves.
        """
        if (predecessors := self._me.predecessors) is None:
            return None
        since_ns = (predecessors.retired_ms or predecessors.replaced_ms) * 10**6
        until_ns = min(first_ns - 1, self._me.clock.now_ms() * 10**6)
        return (since_ns, until_ns) if since_ns <= until_ns else None

    async def update(self) -> None:
        """Find out whether the node was restored, unless it is offline. Raises the errors of `LocalStore`."""
        writer = self._writer
        sender = writer.sender
        if not self._is_loaded:
            self.restore = await self._restores.last(writer.outbox.rows)
            self._is_loaded = True
        if not self._has_waited:
            now_ms = self._me.clock.mono_ms
            await poll_until(lambda: sender.is_online or now_ms() >= self._online_by_ms)
            until_ms = now_ms() + 1000 * CHECK_S
            await poll_until(
                lambda: sender.started or sender.error or not sender.is_online or now_ms() >= until_ms
            )
            if sender.started and not sender.is_purged:
                await sender.retry_restore_check((until_ms - now_ms()) / 1000)
            self._has_waited = sender.started or now_ms() >= until_ms
        if writer.announcements is not None:
            await writer.announcements.apply_check()
        restore = self._restores.found.get(writer.route.address)
        if restore is not None and restore != self.restore:
            self.restore = restore
            self.stored = None

    async def fetch(self, scope: Scope, *, waits_offline: bool = True) -> None:
        """Wait until `stored` is known. Failures are retried, and are a problem of the scope meanwhile.

        :param waits_offline: whether it also waits while the node is offline, as long as `is_recent`
        """
        text = self._writer.route.text
        problem = f"its input waits until it knows what earlier runs have stored on {text}"
        while self.stored is None and ((waits_offline and self.is_recent) or self.is_online):
            if await scope.attempt(f"earlier events of {text}", self._fetch, problem=problem):
                await asyncio.sleep(RETRY_S)
        scope.clear(f"earlier events of {text}")

    async def _fetch(self) -> None:
        me = self._me
        times = dict.fromkeys(me.predecessors.tags if me.predecessors else (), range(2**63))
        if self.restore is not None and not self._supersedes:
            times[me.identity.tag] = range(self.restore.image_ns, self.restore.found_ns)
        producer_id = self._producer_id
        stored = StoredEvents(
            {
                tag: (tag if producer_id is None else producer_id.producer(tag), own)
                for tag, own in times.items()
            }
        )
        await stored.load(self._routes.scanner(self._writer.route, QUERY_S))
        stored.unknown_until_ns = min(stored.unknown_until_ns, self.until_ns)
        self.stored = stored
