"""Runs all links of a mesh on the node that leads the election `links`.

Any other node whose name begins with `link-` is a standby. A leader without a standby keeps running while the
voters are unavailable, because no node can replace it, and the other sites should learn what is wrong here.
"""

import asyncio
from typing import Final

from meshfold_consensus import Lease
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import ConfigError
from meshfold_core.model.registry import Action
from meshfold_mesh.member.authorization import administers, holds_action
from meshfold_mesh.protocol.link_report import LinkReport, LinkSummary
from meshfold_mesh.protocol.links import LINK_PLAN, LINK_SHOW, LinkPlan, LinkPlanQuery, SiteQuery
from meshfold_mesh.protocol.site_names import LINK_PREFIX, LINKS_ELECTION
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.sites.connection.relay_access import RelayAccess
from meshfold_mesh.sites.fleet import LinkFleet
from meshfold_mesh.sites.forwarding.crossing_calls import CrossingCalls
from meshfold_mesh.sites.forwarding.format_levels import SiteLevels
from meshfold_mesh.sites.forwarding.queries import SiteQueries
from meshfold_mesh.sites.forwarding.revocations import CrossingRevocations
from meshfold_mesh.sites.link import RETRY_S, SiteLink
from meshfold_mesh.sites.parts import LinkNode, LinkParts
from meshfold_security import Identity

__all__ = ("run_links",)

#: The seconds after which a standby takes over from a failed node.
LEASE_S: Final = 10.0
#: The seconds between polls for a changed plan.
PLAN_S: Final = 1.0
NO_PLAN: Final = LinkPlan("", has_standby=True)


async def run_links(parts: LinkParts, node: LinkNode, access: RelayAccess | None) -> None:
    """Run the links until cancelled. See `NodeAdmin.run_links`."""
    if not parts.me.name.startswith(LINK_PREFIX):
        fix = f"use a node whose name begins with {LINK_PREFIX}"
        raise ConfigError(f"{parts.me.name} cannot run the links", fix=fix, item="name")
    access = access or RelayAccess.from_environment()
    failures = asyncio.Queue[BaseException]()
    async with Scope(
        "links",
        parts.diagnostics.problems,
        exceptions=parts.diagnostics.exceptions,
        on_failure=lambda _, error: failures.put_nowait(error),
    ) as scope:
        LinkServer(parts, node, scope, access)
        raise await failures.get()


class LinkServer:
    """Runs the links until its scope closes."""

    def __init__(self, parts: LinkParts, node: LinkNode, scope: Scope, access: RelayAccess) -> None:
        self._parts = parts
        self._scope = scope
        self._election = node.election(LINKS_ELECTION)
        self._lease: Lease | None = None
        self._plan = self._followed = NO_PLAN
        self._ask_now = asyncio.Event()
        self._ask_now.set()
        self._changed = asyncio.Event()
        # Deferred first, so that the lease is released only after the links have stopped.
        scope.defer(self._resign)
        self._fleet = LinkFleet(parts, scope.child("fleet"), access, self._on_start, self._ask_now.set)
        links = self._fleet.links
        self._calls = CrossingCalls(parts, links, self._lacks_link)
        self._queries = SiteQueries(parts, node, links)
        self._levels = SiteLevels(parts)
        self._revocations = CrossingRevocations(parts)
        parts.responder.serve(LINK_SHOW, self._show)
        parts.show_links(self._summaries)
        scope.spawn("following the plan", self._follow())
        scope.every(
            "asking for the plan",
            0,
            self._ask_for_plan,
            problem="the links are waiting for their plan",
            quiet=TRANSIENT,
        )
        scope.every("leading", RETRY_S / 4, self._lead, problem="this node cannot run the links")

    def _lacks_link(self, site: str) -> bool:
        return self._plan is not NO_PLAN and all(linked.name != site for linked in self._plan.sites)

    def _on_start(self, link: SiteLink) -> None:
        self._calls.serve(link)
        self._queries.serve(link)
        self._revocations.serve(link)
        self._levels.serve(link)

    async def _lead(self) -> None:
        self._lease = await self._election.campaign(lease=LEASE_S)
        self._changed.set()
        await self._lease.ended()
        self._changed.set()

    async def _resign(self) -> None:
        if self._lease is not None:
            await self._lease.resign()

    async def _ask_for_plan(self) -> None:
        await wait_for_event(self._ask_now, PLAN_S)
        self._ask_now.clear()
        known = self._plan
        plan = await self._parts.voter_client.ask(LINK_PLAN, LinkPlanQuery(known.version))
        if plan.version == known.version:
            plan = LinkPlan(plan.version, plan.has_standby, known.links, known.sites)
        if (plan.version, plan.has_standby) != (known.version, known.has_standby):
            self._plan = plan
            self._changed.set()

    async def _follow(self) -> None:
        while True:
            await self._changed.wait()
            self._changed.clear()
            leads = self._lease is not None and (self._lease.valid or not self._plan.has_standby)
            plan = self._plan if leads else NO_PLAN
            if plan is not self._followed:
                self._followed = plan
                await self._fleet.follow(plan)

    def _summaries(self, sender: Identity) -> list[LinkSummary]:
        book = self._parts.trust.book
        sees_all = self._parts.me.is_ours(sender) or administers(book, sender)
        if self._scope.closing or not (sees_all or holds_action(book, sender, Action.META_READ)):
            return []
        return self._fleet.summaries(sender, with_reasons=sees_all)

    async def _show(self, sender: Identity, query: SiteQuery) -> LinkReport:
        link = self._fleet.links.get(query.site)
        if link is None:
            what = f"{self._parts.me.name} runs no link to {query.site}"
            raise ConfigError(what, fix="see `meshfold link ls`", item="SITE")
        return link.report(sender)
