"""Reconciles the links that run in this process with the voters' plan.

A link restarts when its table or its site changes. Neither a restart nor a failure of one link affects the
others.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.protocol.link_report import LinkSummary, summary_of
from meshfold_mesh.protocol.link_table import for_all_sites
from meshfold_mesh.protocol.links import LinkPlan
from meshfold_mesh.protocol.store import ListedRoute
from meshfold_mesh.protocol.store_check import (
    CHECKED_MAX,
    DURABLE_CHECK,
    MIRRORS_CHECKED_MAX,
    CheckStream,
    ExpectedEntry,
)
from meshfold_mesh.sites.connection.relay_access import RelayAccess
from meshfold_mesh.sites.link import RETRY_S, PlannedEnd, SiteLink
from meshfold_mesh.sites.parts import LinkParts
from meshfold_mesh.sites.receiving.importer import ChannelImporter
from meshfold_mesh.sites.relay_client import RelayClient, RelayPlan, trusted_relays, with_servers
from meshfold_mesh.sites.report import STORE
from meshfold_mesh.sites.sending.store_follower import StoreFollower
from meshfold_mesh.sites.state.folder import LinkFolder, LinkSettings
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_security import Identity

__all__ = ("LinkFleet",)

#: The seconds that a grant may be missing before it is reported, and between requests for it.
GRANT_S: Final = 5.0

_Entries = dict[ChannelImporter, list[tuple[int, bytes]]]


class _ManagedLink(NamedTuple):
    planned: PlannedEnd
    client: RelayPlan
    scope: Scope


class LinkFleet:
    """The running links of this process. It is empty until `follow` receives a plan.

    :param on_start: called with each link when it starts
    :param on_admitted: called when the voters have a new plan
    """

    def __init__(
        self,
        parts: LinkParts,
        scope: Scope,
        access: RelayAccess,
        on_start: Callable[[SiteLink], None],
        on_admitted: Callable[[], None],
    ) -> None:
        self._parts = parts
        self._scope = scope
        self._access = access
        self._on_start = on_start
        self._on_admitted = on_admitted
        self._clients: dict[RelayPlan, RelayClient] = {}
        #: by site: the desired links, the running links, and why the remaining ones are not running
        self._managed: dict[str, _ManagedLink] = {}
        self.links: dict[str, SiteLink] = {}
        self._failures: dict[str, str] = {}
        self._routes: list[ListedRoute] = []
        self._lacking: set[str] = set()
        self._store = StoreFollower(
            parts.voter_client, lambda: parts.trust.book.grants_of(parts.me.identity.tag)
        )
        scope.spawn("following the store", self._store.run())
        #: the index of the first importer whose mirror the next check includes, even if it is idle
        self._next_mirror = 0
        scope.every("checking the grants", GRANT_S, self._check_grants)
        scope.every("finding routes", RETRY_S, self._find_routes)
        scope.spawn("checking the store", self._check_store())

    async def follow(self, plan: LinkPlan) -> None:
        """Start and stop links and relay clients to match `plan`."""
        tables = {(link.table.name, link.key_id): link for link in plan.links}
        # Issuing a token must not restart the links of sites that have already joined.
        wanted = {
            site.name: PlannedEnd(
                structs.replace(tables[site.link, site.key_id], invites=False, tokens=()), site
            )
            for site in plan.sites
            if (site.link, site.key_id) in tables
        }
        trusted = trusted_relays(plan)
        relay_of = {name: RelayPlan.of(*planned, trusted) for name, planned in wanted.items()}
        clients = {RelayPlan.of(link, None, trusted): link.seed for link in plan.links if link.invites}
        clients |= {relay_of[name]: planned.link.seed for name, planned in wanted.items()}
        final = with_servers(clients)
        clients = {final[relay_plan]: seed for relay_plan, seed in clients.items()}
        relay_of = {name: final[relay_plan] for name, relay_plan in relay_of.items()}
        for name, managed in list(self._managed.items()):
            if wanted.get(name) != managed.planned or relay_of[name] != managed.client:
                await self._managed.pop(name).scope.close()
                self._failures.pop(name, None)
        for relay_plan in [relay_plan for relay_plan in self._clients if relay_plan not in clients]:
            await self._clients.pop(relay_plan).scope.close()
        for relay_plan, seed in clients.items():
            if relay_plan not in self._clients:
                self._clients[relay_plan] = RelayClient(
                    self._parts,
                    self._scope.child(f"link {relay_plan.link}"),
                    relay_plan,
                    seed,
                    self._access,
                    on_problem=self._show_relay_problems,
                    on_admitted=self._on_admitted,
                )
            self._clients[relay_plan].tokens = tables[relay_plan.link, relay_plan.key_id].tokens
        self._store.follow(
            pattern for planned in wanted.values() for pattern in for_all_sites(planned.link.table.sends)
        )
        for name, planned in wanted.items():
            if name not in self._managed:
                client = self._clients[relay_of[name]]
                managed = self._managed[name] = _ManagedLink(
                    planned, relay_of[name], client.scope.child(name)
                )
                managed.scope.every("running", RETRY_S, partial(self._run, managed))

    def _show_relay_problems(self) -> None:
        for name, link in self.links.items():
            if name in self._managed:
                for subject, problem in self._clients[self._managed[name].client].problems.items():
                    link.set_problem(subject, problem)

    async def _run(self, managed: _ManagedLink) -> None:
        """Run a link until it fails."""
        name = managed.planned.site.name
        failures = asyncio.Queue[BaseException]()
        try:
            folder = LinkFolder(self._parts.me.context.state_dir, name)
            with folder.running():
                folder.prepare(LinkSettings.of(*managed.planned))
                with open_journal(folder.journal) as journal:
                    async with managed.scope.child(
                        "end", on_failure=lambda _, error: failures.put_nowait(error)
                    ) as scope:
                        self._start(
                            SiteLink(
                                self._parts,
                                scope,
                                self._clients[managed.client].relay,
                                managed.planned,
                                journal,
                                self._store,
                            )
                        )
                        raise await failures.get()
        except Exception as error:  # noqa: BLE001 - the other sites must not depend on this one
            self._failures[name] = str(error) if isinstance(error, MeshfoldError) else error_text(error)
            managed.scope.record_exception(f"the link to {name}", error)

    def _start(self, link: SiteLink) -> None:
        self._failures.pop(link.name, None)
        self.links[link.name] = link
        link.scope.defer(partial(self.links.pop, link.name))
        if hello := self._clients[self._managed[link.name].client].take_hello(link.settings.theirs):
            link.end.take(hello)
        self._show_relay_problems()
        link.export(self._routes)
        self._on_start(link)

    def summaries(self, sender: Identity, *, with_reasons: bool) -> list[LinkSummary]:
        """Return the state of each link, filtered to what `sender` may see."""
        running = [
            summary_of(link.report(sender), link.silent_s, link.table.offline_max_s)
            for link in self.links.values()
        ]
        stopped = [
            LinkSummary(site=name, state="stopped", reason=failure[:1000] if with_reasons else "")
            for name, failure in self._failures.items()
        ]
        return sorted(running + stopped, key=lambda summary: summary.site)

    def _set_problem_of_all(self, subject: str, problem: str = "") -> None:
        for link in self.links.values():
            link.set_problem(subject, problem)

    async def _check_grants(self) -> None:
        """Request the grants that the plan needs, so that no link waits for the next periodic refresh."""
        lacking = {name for name, link in self.links.items() if link.lacks_grant()}
        for name, link in self.links.items():
            lasts = name in lacking and name in self._lacking
            link.set_problem(
                "grant", f"{self._parts.me.name} lacks a grant that the rules give it" if lasts else ""
            )
        if lacking & self._lacking:
            self._parts.policy_sync.refresh_needed.set()
        self._lacking = lacking

    async def _find_routes(self) -> None:
        if not any(link.settings.rules.routes for link in self.links.values()):
            return
        try:
            routes = await self._parts.durable.log.routes(sorted(self._leaving_starts()))
        except MeshfoldError as error:
            self._set_problem_of_all("routes", str(error))
            return
        self._set_problem_of_all("routes")
        known = {listed.address: listed for listed in self._routes}
        self._routes = routes
        if new := [listed for listed in routes if listed != known.get(listed.address)]:
            for link in self.links.values():
                link.export(new)

    def _leaving_starts(self) -> set[str]:
        """Return patterns that cover all outgoing routes.

        They exclude the mirrors of other sites, which can be numerous, unless those are forwarded.
        """
        patterns = (pattern for link in self.links.values() for pattern in link.settings.rules.routes)
        return {".".join((*pattern.split(".")[:2], ">")) for pattern in patterns}

    async def _check_store(self) -> None:
        """Have the voters check the stream once per interval, so that a loss is detected within two."""
        while True:
            intervals_s = (link.settings.rules.interval_s for link in self.links.values())
            await asyncio.sleep(min(intervals_s, default=RETRY_S))
            try:
                await self._check_all()
                self._set_problem_of_all(STORE)
            except MeshfoldError as error:
                self._set_problem_of_all(STORE, str(error))

    async def _check_all(self) -> None:
        asked: _Entries = {}
        count = 0
        importers = [
            importer
            for link in self.links.values()
            for name, importer in link.importers.items()
            if not (importer.unchecked and link.refusal(name))
        ]
        first = self._next_mirror if self._next_mirror < len(importers) else 0
        self._next_mirror = first + MIRRORS_CHECKED_MAX
        in_turn = importers[first : self._next_mirror]
        for importer in importers:
            if count + len(importer.unchecked) > CHECKED_MAX:
                await self._check(asked, in_turn)
                asked = {}
                count = 0
            asked[importer] = importer.unchecked
            count += len(asked[importer])
        if asked or any(link.exporters for link in self.links.values()):
            await self._check(asked, in_turn)

    async def _check(self, asked: _Entries, in_turn: list[ChannelImporter]) -> None:
        sought = [
            ExpectedEntry(importer.mirror.address, seq, digest)
            for importer, entries in asked.items()
            for seq, digest in entries
        ]
        mirrors = [importer.mirror.address for importer in in_turn if importer in asked]
        starts = {importer: importer.check_start for importer in asked}
        checked = await self._parts.voter_client.ask(DURABLE_CHECK, CheckStream(sought, mirrors))
        for importer, entries in asked.items():
            importer.check_contents(starts[importer], checked)
            importer.check(entries, checked)
