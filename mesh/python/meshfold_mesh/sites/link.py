"""A running link to one site: its endpoint, and an exporter or importer for each route."""

import os
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, MeshfoldError, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route
from meshfold_core.record_codec import RUNNING_LEVEL_MIN
from meshfold_core.schema import Schema
from meshfold_mesh.member.authorization import administers
from meshfold_mesh.member.enrolment.link_grants import carried, carries, selects
from meshfold_mesh.protocol.latest_routes import HISTORY_AND_LATEST, has_snapshots
from meshfold_mesh.protocol.limits import REPLAYED_HANDSHAKES, SITE_HANDSHAKES, SITE_JOURNAL
from meshfold_mesh.protocol.link_report import LinkReport
from meshfold_mesh.protocol.link_table import LinkTable
from meshfold_mesh.protocol.links import LinkedSite, PlannedLink
from meshfold_mesh.protocol.site_names import METADATA, address_of, is_mirror, mirror_of, origin_of
from meshfold_mesh.protocol.store import ListedRoute
from meshfold_mesh.sites.connection.relay_connection import RelayConnection
from meshfold_mesh.sites.exchange import SiteExchange
from meshfold_mesh.sites.messages import CompactRetention
from meshfold_mesh.sites.parts import LinkParts
from meshfold_mesh.sites.receiving.importer import ChannelImporter
from meshfold_mesh.sites.receiving.incoming_progress import IncomingProgress
from meshfold_mesh.sites.receiving.receiver import BEHIND
from meshfold_mesh.sites.report import STORING, describe
from meshfold_mesh.sites.rpc_messages import RpcMessage
from meshfold_mesh.sites.rules import covered
from meshfold_mesh.sites.running_end import RunningEnd
from meshfold_mesh.sites.sending.exporter import ChannelExporter
from meshfold_mesh.sites.sending.outgoing_progress import OutgoingProgress
from meshfold_mesh.sites.sending.store_follower import StoreFollower
from meshfold_mesh.sites.state.folder import LinkSettings
from meshfold_mesh.sites.state.journal import CHANNELS_MAX, LinkJournal
from meshfold_security import Identity
from meshfold_security.tunnel import LinkKey, Tunnel

__all__ = ("RETRY_S", "PlannedEnd", "SiteLink")

#: The backoff in seconds before a failed task is retried.
RETRY_S: Final = 2.0
#: The journal raises a smaller quota to this value, because the bundles in flight would fill it.
JOURNAL_QUOTA_BYTES_MIN: Final = 16 * 1024 * 1024
NO_GRANT: Final = "the receiving end has no grant to store it"

_log = get_logger("meshfold.mesh")
_parse: Final = lru_cache(16 * CHANNELS_MAX)(Address.parse)


class PlannedEnd(NamedTuple):
    """The part of the voters' plan that describes the link to one site."""

    link: PlannedLink
    site: LinkedSite


def _journal_quota_bytes(table: LinkTable) -> int:
    """Return the journal's quota.

    The remote site and each site that it forwards have separate quotas in the store, but share the journal.
    """
    if table.store_bytes is None:
        return SITE_JOURNAL.amount
    return max(JOURNAL_QUOTA_BYTES_MIN, table.store_bytes * (1 + len(table.origins)))


class SiteLink:
    """Runs a link until its scope closes. A journal error fails the scope."""

    def __init__(
        self,
        parts: LinkParts,
        scope: Scope,
        relay: RelayConnection,
        planned: PlannedEnd,
        journal: LinkJournal,
        store: StoreFollower,
    ) -> None:
        link, site = planned
        self._parts = parts
        self.scope = scope
        self.name = site.name
        #: the name that the remote site uses for this site
        self.our_name = site.our_name
        #: the newest format level that the remote site has announced in this run
        self.their_level: int | None = None
        self.table = link.table
        self.settings = LinkSettings.of(link, site)
        self.journal = journal
        self._rules = self.settings.rules
        self._began_ms = parts.me.clock.mono_ms()
        #: by channel
        self.exporters: dict[str, ChannelExporter] = {}
        self.importers: dict[str, ChannelImporter] = {}
        self._withdrawn = [
            channel for name, channel in journal.outgoing.items() if not self.sends(address_of(name))
        ]
        journal.totals.problems.clear()
        #: its name in budgets
        self.party = f"@{site.name}"
        budgets = parts.me.budgets
        self._journal_budget = budgets.create(replace(SITE_JOURNAL, amount=_journal_quota_bytes(link.table)))
        self._handshakes = budgets.create(SITE_HANDSHAKES)
        self._replayed_handshakes = budgets.create(REPLAYED_HANDSHAKES)
        self._sends = lru_cache(4 * CHANNELS_MAX)(self._is_sent)
        self._incoming = IncomingProgress(journal, site.name, link.table.offline_max_s, self._accepts)
        self._outgoing = OutgoingProgress(store, self.exporters, self._carries, lambda: self.end.wake())
        store.watchers.append(self._outgoing.on_changes)
        scope.defer(partial(store.watchers.remove, self._outgoing.on_changes))
        self.end = RunningEnd(
            scope,
            parts.me.clock,
            relay,
            Tunnel(
                LinkKey(link.seed),
                link.card,
                site.card,
                joins=bool(site.application),
                application=site.application,
            ),
            journal,
            self._rules,
            may_leave=self._may_leave,
            refusal=self.refusal,
            on_rpc=self._take,
            on_step=self._after_step,
            quota_bytes=self._journal_budget.limit_of(self.party),
            may_reply=self._may_reply,
            collected=self._outgoing.collected,
        )
        self.exchange = SiteExchange(scope, parts.me.clock, budgets, site.name, self.end.post)

    def _may_reply(self, is_newest: bool) -> bool:
        if is_newest:
            return self._handshakes.try_charge(self.party)
        return self._replayed_handshakes.try_charge(f"a relay client that replays {self.party}")

    def report(self, sender: Identity) -> LinkReport:
        """Return the link's state, listing only the routes whose metadata `sender` may read."""
        book = self._parts.trust.book
        report = describe(self.name, self.settings, self.journal)
        if self._parts.me.is_ours(sender) or administers(book, sender):
            return report
        routes = [
            row
            for row in report.routes
            if book.probe(sender.tag, Action.META_READ, _parse(row.mirror or row.route)).allowed
        ]
        # Omit the problems, because they can name routes that the sender may not see.
        return structs.replace(report, routes=routes, problems={}, their_problems={})

    @property
    def format_level(self) -> int:
        """The format level of the records for the remote site."""
        return min(self._parts.me.format_level, self.their_level or RUNNING_LEVEL_MIN)

    @property
    def silent_s(self) -> float:
        """The seconds since the last message from the remote site."""
        clock = self._parts.me.clock
        heard_ms = self.journal.totals.heard_ms
        return (clock.now_ms() - heard_ms if heard_ms else clock.mono_ms() - self._began_ms) / 1000

    def sends(self, address: str) -> bool:
        """Whether the rules send a route to the other site."""
        return selects(self._rules.routes, address)

    def _is_sent(self, channel: str) -> bool:
        is_own = is_mirror(channel) and origin_of(channel) == self.name
        return not channel.endswith(METADATA) and not is_own and self.sends(channel)

    def _carries(self, channel: str) -> bool:
        """Whether a route has a channel with its payloads, or is going to get one."""
        outgoing = self.journal.outgoing
        return self._sends(channel) and (channel in outgoing or len(outgoing) < CHANNELS_MAX)

    def _accepts(self, channel: str) -> bool:
        return not channel.endswith(METADATA) and self.refusal(channel) in ("", NO_GRANT)

    def lacks_grant(self) -> bool:
        """Whether this node lacks a grant to send or store a route that the rules specify."""
        parts = self._parts
        held = carried(parts.trust.book.grants_of(parts.me.identity.tag))
        may_send = all(selects(held, pattern) for pattern in self._rules.routes)
        return not may_send or any(channel.refused == NO_GRANT for channel in self.journal.incoming.values())

    def _may_leave(self, channel: str) -> bool:
        parts = self._parts
        route = address_of(channel)
        allowed = self.sends(route) and carries(parts.trust.book.grants_of(parts.me.identity.tag), route)
        # A node that cannot reach a voter would not learn of a revocation.
        return allowed and parts.policy_sync.may_send(None)

    def refusal(self, channel: str) -> str:
        """Return why an incoming channel is rejected, or an empty string if it is accepted."""
        route = address_of(channel)
        try:
            address = _parse(route)
            mirror = mirror_of(address, self.name).addr
        except WiringError:
            return "this is not a route"
        is_plain = address.text == route and not address.placeholders and is_mirror(mirror.text)
        is_from_third = address.site is None or address.site in self.table.origins
        if not (is_plain and is_from_third and selects(self._rules.accept, route)):
            return "the receiving site does not accept this route"
        owns = self._parts.trust.book.probe(self._parts.me.identity.tag, Action.OWN, mirror).allowed
        return "" if owns else NO_GRANT

    def set_problem(self, subject: str, problem: str = "") -> None:
        """Set or clear a problem, which appears in reports and is sent to the peer."""
        problems = self.journal.totals.problems
        if problems.get(subject, "") == problem:
            return
        if problem:
            problems[subject] = problem
            _log.warning("link to %s, %s: %s", self.name, subject, problem)
        else:
            del problems[subject]
        self.end.wake()

    def _keep(self, subject: str, work: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
        """Run `work` in a retry loop. An error is reported as a problem until `work` calls its callback."""

        def working() -> None:
            self.set_problem(subject)
            self.end.wake()

        async def run() -> None:
            try:
                await work(working)
            except MeshfoldError as error:
                self.set_problem(subject, str(error))
                self.scope.record_exception(f"the link to {self.name}", error)

        self.scope.every(subject, RETRY_S, run)

    def _take(self, rpc: RpcMessage) -> None:
        try:
            self.exchange.take(rpc)
        except FrameRejected as error:
            self.journal.totals.reject(error.reason)

    def export(self, routes: Iterable[ListedRoute]) -> None:
        """Export each of these durable routes that the rules select, or update its declaration."""
        for listed in routes:
            text = listed.address
            if not self._sends(text):
                continue
            # The declaration may change while the link runs, so the policy alone decides about plaintext.
            route = Route(_parse(text), Schema.bytes(), "none")
            if covered(self._rules.metadata_first, text):
                self._export(route, METADATA, listed)
            self._export(route, "", listed)

    def _export(self, route: Route[Any], suffix: str, listed: ListedRoute) -> None:
        journal = self.journal
        name = route.address + suffix
        channel = journal.outgoing.get(name)
        if channel is None and len(journal.outgoing) >= CHANNELS_MAX:
            self.set_problem(
                "sending", f"a link carries at most {CHANNELS_MAX} routes; select fewer in `sends`"
            )
            return
        channel = channel or journal.add_channel(name, os.urandom(8), outgoing=True, latest=False)
        channel.latest = has_snapshots(listed.delivery)
        channel.has_history = listed.delivery == HISTORY_AND_LATEST
        channel.retention = CompactRetention.of(listed.home_retention)
        self.end.wake()
        if name in self.exporters:
            return
        exporter = self.exporters[name] = self._parts.exporter(
            journal, channel, route, self.settings, self._outgoing.want
        )
        self._keep(f"sending {route.text}{suffix}", exporter.fill)
        if not suffix and not is_mirror(name):
            self.scope.spawn(f"acknowledging {route.text}", exporter.acknowledge())

    def _after_step(self) -> None:
        self._import()
        if any(channel.refused == BEHIND for channel in self.journal.incoming.values()):
            # The receiver enforces the quota. This names the site in `status`.
            self._journal_budget.allows(self.party, self.journal.waiting_bytes())
        waits = any(channel.backlog for channel in self._withdrawn)
        self.set_problem("backlog", "it contains routes that are no longer in `sends`" if waits else "")

    def _import(self) -> None:
        journal = self.journal
        for name, channel in journal.incoming.items():
            if name not in self.importers:
                address = _parse(address_of(name))
                mirror = mirror_of(address, self.name)
                importer = ChannelImporter(
                    log=self._parts.durable.log,
                    journal=journal,
                    channel=channel,
                    mirror=mirror,
                    rules=self._rules,
                    progress=self._incoming,
                    voters=self._parts.voter_client,
                )
                self.importers[name] = importer
                self._keep(f"{STORING} {name.replace(address.text, address.short)}", importer.run)
            elif (
                channel.done < channel.head.bundles
                or (channel.early.numbers.ranges and journal.unstored(channel))
                or self._incoming.is_due(channel)
            ):
                self.importers[name].wake.set()

    def home_of(self, tag: bytes) -> Address | None:
        """Return the remote site's own address for the mirror with this tag.

        Return None if the site has sent no such route.
        """
        channels = (name for name, importer in self.importers.items() if importer.mirror.tag == tag)
        return next((_parse(address_of(name)) for name in channels), None)
