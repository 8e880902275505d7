"""Builds the readers, merges and exporters of this package from the parts of a running node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.mesh.member.policy_sync import PolicySync
from meshfold.mesh.member.records import Records
from meshfold.mesh.member.sealing import Sealing
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.member.trust import MeshTrust
from meshfold.mesh.protocol.link_report import LinkReport
from meshfold.mesh.rpc.responder import Handlers
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.sites.collector import Collector
from meshfold.mesh.sites.exporter import LaneExporter
from meshfold.mesh.sites.folder import LinkSettings
from meshfold.mesh.sites.journal import LinkJournal
from meshfold.mesh.sites.lane import Lane
from meshfold.mesh.sites.merge import Merge
from meshfold.mesh.sites.reader import SiteBatches, SiteSource
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.mesh.store.source import Source
from meshfold.security import Identity

__all__ = ("Parts",)


@dataclass(frozen=True, slots=True)
class Parts:
    """What this package uses of a node. A link gets all of it, and the classes that are built here only what they use."""

    me: ThisNode
    trust: MeshTrust
    sealing: Sealing
    records: Records
    #: says whether the node would hear of a revocation
    policy_sync: PolicySync
    voter_client: VoterClient
    responder: Handlers
    durable: DurableRoutes
    #: adds a link to the reports of the node; its argument returns what an asker may see
    show_link: Callable[[Callable[[Identity], LinkReport | None]], None]

    def source(self, route: Route[Any], site: str) -> SiteSource:
        """Return a route of another site, for a reader. Raises as `SiteSource`."""
        batches = partial(
            SiteBatches,
            self.trust,
            self.sealing,
            self.records.refusals,
            self.voter_client,
        )
        return SiteSource(self.trust, self.durable.log, batches, route, site)

    def merge(self, scope: Scope, route: Route[Any], sites: Sequence[str | None], into: Route[Any]) -> Merge:
        """Begin a merge; see `Node.merge`."""

        def source_of(site: str | None) -> Source:
            return self.durable.log if site is None else self.source(route, site)

        return Merge(self.me, self.trust, self.records, scope, source_of, route, sites, into)

    def exporter(
        self, journal: LinkJournal, lane: Lane, route: Route[Any], settings: LinkSettings
    ) -> LaneExporter:
        """Return what fills one lane of a link."""
        log = self.durable.log
        collector = partial(
            Collector,
            self.me,
            self.trust,
            self.sealing,
            self.records.refusals,
            self.voter_client,
            log,
        )
        return LaneExporter(self.trust.directory, log, collector, journal, lane, route, settings)
