"""`PredecessorProgress`: how far the retired members with this node's name have got on one route.

A node that replaces them has none of their offsets, so it may read the same input again. It then omits the
events that are not later than the last one that they have stored with the same key.

Invariant: the times are on this node's disk before anything depends on them, and never change. So they
outlast the events that they are from.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.model.keys import FullKey
from meshfold_core.model.problems import Problems
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.log.entry import ProducerId
from meshfold_mesh.log.routes import DurableRoutes
from meshfold_mesh.member.enrolment.enrolment import Predecessors

__all__ = ("PredecessorProgress",)

#: Seconds for which a query may make no progress, and between two queries.
QUERY_S: Final = 30.0
RETRY_S: Final = 5.0
_TIMES: Final = Codec("node.predecessor_progress", list[tuple[FullKey, int]])


class PredecessorProgress:
    """The progress of one producer. Call `load` first.

    :param producer_id: that of a task, or None for the events that the nodes have published themselves
    """

    def __init__(
        self,
        predecessors: Predecessors,
        routes: DurableRoutes,
        route: Route[Any],
        producer_id: ProducerId | None = None,
    ) -> None:
        #: They have published nothing later. A stolen node can claim otherwise, but that suppresses nothing.
        self.until_ns = predecessors.replaced_ms * 10**6
        #: By key: the time of their last event. It is empty until `is_known`.
        self.times_ns: dict[FullKey, int] = {}
        #: The latest of these times, or -1.
        self.newest_ns = -1
        self.is_known = route.local or not route.has_history
        self._producers = {
            tag: tag if producer_id is None else producer_id.producer(tag) for tag in predecessors.tags
        }
        self._routes = routes
        self._route = route
        self._key = f"predecessors/{route.address}/{producer_id.seed.hex() if producer_id else ''}"

    async def load(self) -> None:
        """Load the times if they are saved. It raises the errors of `LocalStore`."""
        if saved := await self._routes.committer.store.get(self._key):
            self._set_times(_TIMES.decode(saved))

    async def fetch(self, scope: Scope) -> None:
        """Wait until the times are known. Failures are retried, and are a problem of the scope meanwhile."""
        problem = f"its input waits until it knows what the retired node has stored on {self._route.text}"
        while not self.is_known:
            if await scope.attempt(self._key, self._fetch, problem=problem):
                await asyncio.sleep(RETRY_S)

    async def _fetch(self) -> None:
        from meshfold_mesh.log.history.last_times import LastTimeSearch

        last_ns = await LastTimeSearch(self._routes.scanner(self._route, QUERY_S), self._producers).times()
        times = [(key, min(time_ns, self.until_ns)) for key, time_ns in last_ns.items()]
        await self._routes.committer.write((), {self._key: _TIMES.encode(times)}).wait()
        self._set_times(times)

    def _set_times(self, times: list[tuple[FullKey, int]]) -> None:
        self.times_ns.update(times)
        self.newest_ns = max(self.times_ns.values(), default=-1)
        self.is_known = True

    def report_unknown_key(self, problems: Problems) -> None:
        """Warn that an event up to `newest_ns` is published with a key that is not in `times_ns`."""
        problems.report(
            f"duplicates on {self._route.text}",
            f"it may have published duplicates on {self._route.text}: events from a period that the retired"
            " node had uploaded, but with a different key (this is shown until it restarts)",
            fix="if a key was renamed, do not rewind the totals of that period, and check those that were"
            " still provisional",
            severity="warning",
        )
