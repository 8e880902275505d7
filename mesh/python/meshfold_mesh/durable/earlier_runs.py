"""`EarlierRuns`: finds the events that a node stored before it lost its disk, so that none is stored twice.

Suppose that `kiln` has stored the lines 1 to 900 of a file, and is restored from an image taken at line 500.
Its source reads the lines from 501 on again. The **earlier runs** are those that the disk knows nothing of:
the runs between the image and the restore, and all runs of the retired nodes that had the same name.

Before it publishes, a source or a pipeline calls `update`. If `until_ns` then shows that its input may be a
repeat, it calls `fetch`, and omits what is in `stored`.
"""

import asyncio
from typing import Final, Literal

from meshfold_core.concurrency.scope import Scope
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.disk.restores import Restore
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.durable.history.stored_events import StoredEvents
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_mesh.member.this_node import ThisNode

__all__ = ("QUERY_S", "EarlierRuns")

#: Seconds for which a query may make no progress, and between two queries.
QUERY_S: Final = 30.0
RETRY_S: Final = 5.0
#: Seconds that input waits for the check for a restore: until the node is connected, and for each later step.
CONNECT_S: Final = 5.0
CHECK_S: Final = 30.0
#: For this long, input that may be a repeat also waits while the node is offline.
RECENT_NS: Final = 8 * 86_400 * 10**9

#: What `update` has yet to do: load the last restore from disk, wait until the voters have been asked about a
#: new one, or only follow later checks. The phases pass in this order.
_Phase = Literal["loading", "waiting", "following"]


class EarlierRuns:
    """The earlier runs of one producer, on one route that the broker stores.

    :param producer_id: the id of a task's results, or None for the events of sources
    """

    def __init__(
        self,
        me: ThisNode,
        routes: DurableRoutes,
        writer: RouteWriter,
        producer_id: ProducerId | None = None,
    ) -> None:
        self._me = me
        self._routes = routes
        self._restores = routes.log.restores
        self._writer = writer
        self._producer_id = producer_id
        self._phase: _Phase = "loading"
        #: the newest restore of this node, if it had one
        self.restore: Restore | None = None
        #: when this node replaced a retired one, or 0
        self.replaced_ns = 0 if me.predecessors is None else me.predecessors.replaced_ms * 10**6
        #: The events of the earlier runs. None until `fetch` has succeeded for the current `restore`.
        self.stored: StoredEvents | None = None

    @property
    def until_ns(self) -> int:
        """When the last earlier run had ended, or 0 if there is none. Newer input cannot be a repeat."""
        return max(self.replaced_ns, 0 if self.restore is None else self.restore.found_ns)

    @property
    def is_recent(self) -> bool:
        """Whether the last earlier run has ended within `RECENT_NS`."""
        return self._me.clock.now_ms() * 10**6 < self.until_ns + RECENT_NS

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
        # 1. Load the restore that a previous run has found. A node's first run cannot follow one.
        if self._phase == "loading":
            self.restore = await self._restores.last(writer.outbox.rows)
            self._phase = "waiting" if self._restores.is_possible else "following"
        # 2. Wait for this run's check, in which the sender compares the disk with the store.
        if self._phase == "waiting" and await self._wait_for_check():
            self._phase = "following"
        # 3. Take the result of that check, which can also come later. A new restore adds earlier runs.
        if writer.announcements is not None:
            await writer.announcements.apply_check()
        restore = self._restores.found.get(writer.route.address)
        if restore is not None and restore != self.restore:
            self.restore = restore
            self.stored = None

    async def _wait_for_check(self) -> bool:
        """Return whether the check has run or timed out. If not, the node is offline, and input goes on."""
        sender = self._writer.sender
        now_ms = self._me.clock.mono_ms

        def is_overdue() -> bool:
            # After connecting, a node needs several more round trips until it is online.
            limit_s = CHECK_S if self._routes.log.is_connected else CONNECT_S
            return now_ms() >= self._me.started_mono_ms + 1000 * limit_s

        await poll_until(lambda: sender.is_online or is_overdue())
        end_ms = now_ms() + 1000 * CHECK_S
        await poll_until(lambda: sender.started or sender.error or not sender.is_online or now_ms() >= end_ms)
        if sender.started and not sender.is_purged:
            await sender.retry_restore_check((end_ms - now_ms()) / 1000)
        return sender.started or now_ms() >= end_ms

    async def fetch(self, scope: Scope, *, waits_offline: bool) -> None:
        """Load `stored`. Failures are retried, and are a problem of the scope meanwhile.

        If the node is offline, this returns while `stored` is still None.

        :param waits_offline: whether to wait even then, as long as `is_recent`
        """
        policy_sync = self._routes.log.policy_sync
        text = self._writer.route.text
        problem = f"its input waits until it knows what earlier runs have stored on {text}"
        while self.stored is None and ((waits_offline and self.is_recent) or policy_sync.hears_voters):
            if await scope.attempt(f"earlier events of {text}", self._fetch, problem=problem) is not None:
                await asyncio.sleep(RETRY_S)
        scope.clear(f"earlier events of {text}")

    async def _fetch(self) -> None:
        me = self._me
        # Each signer has a range of times in which its frames belong to earlier runs.
        tags = me.predecessors.tags if me.predecessors else ()
        signers = dict.fromkeys(tags, range(2**63))
        if self.restore is not None:
            signers[me.identity.tag] = range(self.restore.image_ns, self.restore.found_ns)
        task = self._producer_id
        stored = StoredEvents({tag: (task.producer(tag) if task else tag, ns) for tag, ns in signers.items()})
        await stored.load(self._routes.scanner(self._writer.route, QUERY_S))
        stored.unknown_until_ns = min(stored.unknown_until_ns, self.until_ns)
        self.stored = stored
