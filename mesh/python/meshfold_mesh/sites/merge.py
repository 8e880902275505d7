"""Merges a `latest` route from several sites into one value per key."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import DecodeError, EncodeError, QueueFull, WiringError, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.model.event import Event
from meshfold_core.model.keys import FullKey
from meshfold_core.model.registry import Action, Taint
from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.live import Bridge
from meshfold_mesh.log import ReaderOffset
from meshfold_mesh.log.durable_log import DurableLog
from meshfold_mesh.log.options import ReadOptions
from meshfold_mesh.log.reading.latest_table import LatestTable
from meshfold_mesh.log.subscriptions.latest import LatestReader
from meshfold_mesh.member.audit_log import PENDING_EACH_MAX
from meshfold_mesh.member.diagnostics import Diagnostics
from meshfold_mesh.member.refusals import Refusals
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.sites.merge_rules import MergeResult, SiteValue, merge
from meshfold_native import forget_producer

__all__ = ("Merge",)

#: The maximum keys per site. Values for further keys are rejected, and counted as `limit`.
KEYS_MAX: Final = 1_000_000
#: The backoff in seconds before publishing a value again when a reader's queue was full.
FULL_S: Final = 0.05


class _SiteValues(LatestReader):
    """The latest events of one site.

    They are decoded in a separate graph, so observers of the route do not receive them.
    """

    def __init__(
        self,
        me: ThisNode,
        refusals: Refusals,
        scope: Scope,
        log: DurableLog,
        route: Route[Any],
        wake: Callable[[], None],
    ) -> None:
        super().__init__(
            graph=me.graph,
            clock=me.clock,
            refusals=refusals,
            scope=scope,
            log=log,
            route=route,
            options=ReadOptions("latest"),
        )
        self._wake = wake
        self._decoding_graph = Graph()
        self._decoder = self._decoding_graph.links.inlet(route)
        self.written: dict[FullKey, SiteValue] = {}
        self.changed: set[FullKey] = set()

    @property
    def failure(self) -> BaseException | None:
        return self._failure

    def _recover(self) -> None:
        super()._recover()
        self._wake()

    def _fail(self, error: BaseException) -> None:
        super()._fail(error)
        self._wake()

    async def _deliver(self, batch: Batch, skip: int = 0, *, keep: bool = True) -> None:
        values = LatestTable(ReaderOffset())
        reject = self._refusals.reject
        values.apply(batch)
        self._clock.witness(batch.hlc)
        for value in values:
            if (event := self._decode(value)) is None:
                reject("decode", self.route.text)
            elif event.full_key not in self.written and len(self.written) >= KEYS_MAX:
                reject("limit", self.route.text)
            else:
                self.written[event.full_key] = SiteValue(event, batch.hlc)
                self.changed.add(event.full_key)
        self._wake()

    def _decode(self, value: Batch) -> Event[Any] | None:
        ids = (value.producer, value.incarnation)
        self._decoder.expect(*ids, value.first_seq - 1)
        try:
            taken = self._intake.push(self._decoder, value)
            event = self._decoding_graph.latest(self.route)
            if not taken.delivered or event is None or event.payload is None:
                return None
        except DecodeError:
            return None
        finally:
            forget_producer(self._decoding_graph, self.route, *ids)
        return event


class Merge(Bridge):
    """The bridge that `Node.merge` returns.

    It is ready once it has published the stored values of all sites, and is failed while any site cannot be
    read.
    """

    def __init__(
        self,
        *,
        me: ThisNode,
        trust: MeshTrust,
        diagnostics: Diagnostics,
        scope: Scope,
        log: DurableLog,
        route: Route[Any],
        sites: Sequence[str | None],
        into: Route[Any],
    ) -> None:
        self._node_name = me.name
        self._graph = me.graph
        self._diagnostics = diagnostics
        if isinstance(sites, str) or "*" in sites or not 0 < len(set(sites)) == len(sites):
            raise WiringError(
                "a merge needs a list of distinct sites", fix='write [None, "oslo"]', item="sites"
            )
        if into.address == route.address:
            raise WiringError(
                "merged values would count as this site's own", fix="use another route", item="into"
            )
        routes = [route if site is None else route.at_site(site) for site in sites]
        for of_site in routes:
            for action in (Action.META_READ, Action.PAYLOAD_OPEN):
                trust.require(action, of_site)
        super().__init__(into, scope)
        self._input = route
        self._wake = asyncio.Event()
        self._sites = [
            _SiteValues(
                me,
                diagnostics.refusals,
                self._scope.child(of_site.text),
                log,
                of_site,
                self._wake.set,
            )
            for of_site in routes
        ]
        #: by key: the ids of the events that produced its value, and of the events that lost
        self._published: dict[FullKey, tuple[list[str], list[str]]] = {}
        self._delivered = self._conflicts = 0
        for merged_site in self._sites:
            merged_site.start()
        self._scope.spawn_threadsafe("merging", self._run)

    @property
    def counters(self) -> dict[str, Any]:
        """The number of values `delivered`, and the number of events that lost in `conflicts`."""
        return {"delivered": self._delivered, "conflicts": self._conflicts}

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if failures := [site.failure for site in self._sites if site.failure is not None]:
                self._fail(failures[0])
            elif all(site.state == "ready" for site in self._sites):
                for site in self._sites:
                    keys = site.changed
                    site.changed = set()
                    for key in sorted(keys, key=repr):
                        await self._update(key)
                        await asyncio.sleep(0)
                self._recover()

    async def _update(self, key: FullKey) -> None:
        merged = merge(
            self._input.schema.merge, [site.written[key] for site in self._sites if key in site.written]
        )
        ids = [parent.id for parent in merged.parents], [loser.id for loser in merged.losers]
        before = self._published.get(key, ([], []))
        self._published[key] = ids
        for loser in sorted(set(ids[1]).difference(before[1])):
            await self._audit(loser, ids[0][0])
        if ids != before:
            await self._publish(merged)

    async def _audit(self, loser: str, winner: str) -> None:
        audit = self._diagnostics.audit
        rule = self._input.schema.merge or "owner"
        audit.record(self._node_name, "merge", self._input.text, False, f"{loser} lost to {winner} ({rule})")
        self._conflicts += 1
        if not self._conflicts % (PENDING_EACH_MAX // 8):
            # Flush, because the audit log would only count the entries that exceed its buffer. It reports
            # disk errors itself.
            with contextlib.suppress(OSError):
                await audit.flush()

    async def _publish(self, merged: MergeResult) -> None:
        # A merged value also keeps STATE_RECOMPUTED, which is not inherited.
        taints: list[str] = [taint for parent in merged.parents for taint in parent.taints]
        taints += [Taint.COHERENCE_CONFLICT] if merged.losers else []
        time = max(parent.time for parent in merged.parents)
        winner = merged.parents[0]
        while True:
            try:
                self._graph.try_publish(
                    self.route,
                    merged.value,
                    device=winner.device,
                    key=winner.key,
                    time=time,
                    parents=merged.parents,
                    taints=taints,
                )
                self._delivered += 1
            except EncodeError:
                self._diagnostics.refusals.reject("schema", self.route.text)
            except (QueueFull, WouldBlock):
                await asyncio.sleep(FULL_S)
                continue
            return
