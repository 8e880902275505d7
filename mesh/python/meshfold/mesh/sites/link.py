"""Runs one end of a link: the endpoint, its connection to the relay, and an exporter or importer for each route."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial
from typing import Any, Final

import msgspec
from msgspec import structs

from meshfold.core import Address, Route, Schema
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import (
    ConfigError,
    FrameRejected,
    MeshfoldError,
    WiringError,
)
from meshfold.core.logs import get_logger
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import administers, holds_action
from meshfold.mesh.member.enrolment.link_grants import carried, carries, selects
from meshfold.mesh.protocol.lineage import SITE_WHY
from meshfold.mesh.protocol.link_report import LinkReport
from meshfold.mesh.protocol.site_names import METADATA, address_of, is_mirror, mirror_of
from meshfold.mesh.protocol.store import CHECKED_MAX, DURABLE_CHECK, CheckStream, SoughtEntry
from meshfold.mesh.protocol.traces import TRACE
from meshfold.mesh.sites.folder import LinkFolder, LinkSettings
from meshfold.mesh.sites.importer import LaneImporter
from meshfold.mesh.sites.invitation import link_key
from meshfold.mesh.sites.journal import LANES_MAX, LinkJournal, open_journal
from meshfold.mesh.sites.listener import serve
from meshfold.mesh.sites.messages import QUERY, Ask, SiteAnswer, decode_query, encode
from meshfold.mesh.sites.notes import Note
from meshfold.mesh.sites.parts import Parts
from meshfold.mesh.sites.queries import LinkNode, SiteQueries
from meshfold.mesh.sites.relay_access import RelayAccess, check_relay
from meshfold.mesh.sites.relay_connection import RelayConnection
from meshfold.mesh.sites.report import describe
from meshfold.mesh.sites.rules import covered
from meshfold.mesh.sites.running_end import RunningEnd
from meshfold.mesh.transport import Login
from meshfold.security import Identity
from meshfold.security.recipient import Recipient
from meshfold.security.tunnel import Tunnel, read_application, write_application

__all__ = ("run_link",)

#: Seconds between two searches for new durable routes, and before work that failed begins again.
RETRY_S: Final = 2.0
#: Seconds between two checks whether the invited site has come.
MEET_S: Final = 0.2

_log = get_logger("meshfold.mesh")


async def run_link(
    parts: Parts, node: LinkNode, site: str, *, relay: str | None, login: Login | None, listen: str | None
) -> None:
    """Carry routes to and from a site until cancelled. See `Node.run_link`."""
    folder = LinkFolder(parts.me.context.state_dir, site)
    settings = folder.read()
    if settings.ours.node_pub != link_key(parts.me.keys).sign_pub:
        raise ConfigError(
            f"the link to {site} was made with other keys", fix=f"run it as {folder.node}", item=site
        )
    check_relay(url := relay or (f"nats://{listen}" if listen else settings.relay))
    access = RelayAccess.from_environment()
    if login is not None:
        access = RelayAccess(login.over(login.tls or access.login.tls), access.proxy)
    failures = asyncio.Queue[BaseException]()
    with folder.running(), open_journal(folder.journal) as journal:
        async with Scope(
            f"link to {site}", parts.records.problems, on_failure=lambda _, error: failures.put_nowait(error)
        ) as scope:
            _Link(parts, node, folder, settings, journal, scope).start(url, access, listen)
            raise await failures.get()


class _Link:
    def __init__(
        self,
        parts: Parts,
        node: LinkNode,
        folder: LinkFolder,
        settings: LinkSettings,
        journal: LinkJournal,
        scope: Scope,
    ) -> None:
        self._parts = parts
        me = self._me = parts.me
        self._book = parts.trust.book
        self._problems = parts.records.problems
        self._folder = folder
        self._invitation = settings.invitation
        self._log = parts.durable.log
        self._site = folder.site
        self._settings = settings
        self._rules = settings.rules
        self._journal = journal
        self._scope = scope
        self._end: RunningEnd | None = None
        joins = settings.invited_until_ms is None
        self._relay = RelayConnection(
            scope,
            settings.theirs if joins and settings.theirs else settings.ours,
            joiner=settings.ours if joins else None,
            note=partial(self._note, "relay"),
            stranger=self._admit,
        )
        self._exported: set[str] = set()
        self._importers: dict[str, LaneImporter] = {}
        self._address = lru_cache(2 * LANES_MAX)(Address.parse)
        self._queries = SiteQueries(me, parts.trust.book, node, folder.site, self._post, settings.our_voters)
        parts.responder.serve(SITE_WHY, self._queries.why)
        parts.responder.serve(TRACE, self._queries.trace)
        parts.show_link(self._report)
        journal.totals.problems.clear()

    def _report(self, sender: Identity) -> LinkReport | None:
        """Return what `meshfold link ls` shows, with the routes whose metadata the sender may read."""
        book = self._book
        if self._scope.closing or not holds_action(book, sender, Action.META_READ):
            return None
        report = describe(self._site, self._settings, self._journal)
        routes = [
            row
            for row in report.routes
            if book.probe(sender.tag, Action.META_READ, self._address(row.mirror or row.route)).allowed
        ]
        # Problems name routes.
        if not administers(book, sender):
            report = structs.replace(report, problems={}, their_problems={})
        return structs.replace(report, routes=routes)

    def _wake(self) -> None:
        if self._end is not None:
            self._end.wake()
        elif not self._scope.closing:
            self._journal.commit()

    def _post(self, message: Ask | SiteAnswer) -> bool:
        return self._end is not None and self._end.post(QUERY, encode(message))

    def _may_leave(self, lane: str) -> bool:
        route = address_of(lane)
        grants = self._book.grants_of(self._me.identity.tag)
        allowed = selects(self._rules.routes, route) and carries(grants, route, self._invitation)
        # A node that hears no voter would not learn of a revocation.
        return allowed and self._parts.policy_sync.may_send(None)

    def _refusal(self, lane: str) -> str:
        route = address_of(lane)
        try:
            address = self._address(route)
        except WiringError:
            return "this is not a route"
        if address.text != route or address.owner == self._me.name or not selects(self._rules.accept, route):
            return "the receiving site does not accept this route"
        owns = self._book.probe(
            self._me.identity.tag, Action.OWN, mirror_of(address, self._site).addr
        ).allowed
        return "" if owns else "the receiving end has no grant to store it"

    def _note(self, subject: str, problem: str = "") -> None:
        """Set or clear a problem, for `meshfold link ls`, the node's health and the log."""
        problems = self._journal.totals.problems
        key = f"link {subject}"
        if not problem:
            if problems.pop(subject, None):
                self._wake()
            self._problems.clear(key)
        elif problems.get(subject) != problem:
            problems[subject] = problem
            self._problems.report(key, f"{subject}: {problem}")
            _log.warning("link to %s, %s: %s", self._site, subject, problem)
            self._wake()

    def _keep(
        self, subject: str, work: Callable[[Callable[[], None]], Awaitable[None]], pause_s: float = RETRY_S
    ) -> None:
        """Run work again and again. Its error is a problem until it calls its argument."""

        def working() -> None:
            self._note(subject)
            self._wake()

        async def run() -> None:
            try:
                await work(working)
            except MeshfoldError as error:
                self._note(subject, str(error))

        self._scope.every(subject, pause_s, run)

    def start(self, url: str, access: RelayAccess, listen: str | None) -> None:
        if listen:
            self._keep("server", partial(serve, self._folder.path, listen, self._relay.pattern))
        self._keep("relay", partial(self._relay.run, url, access))
        self._keep("store", self._check_store, self._rules.interval_s)
        if self._rules.routes:
            self._keep("routes", self._find_routes)
        self._run_end()

    def _run_end(self) -> None:
        settings = self._settings
        if settings.theirs is None or self._end is not None:
            return
        joins = settings.invited_until_ms is None
        application = write_application(settings.secret, settings.ours, b"") if joins else b""
        key = link_key(self._me.keys)
        self._end = RunningEnd(
            self._scope,
            self._me.clock,
            self._relay,
            Tunnel(key, settings.ours, settings.theirs, joins=joins, application=application),
            self._journal,
            self._rules,
            may_leave=self._may_leave,
            refusal=self._refusal,
            on_note=self._take,
            on_step=self._import,
        )

    def _admit(self, name: str, hello: bytes) -> None:
        application = None
        try:
            application = read_application(link_key(self._me.keys), hello)
            if not application.has_token(self._settings.secret):
                raise FrameRejected("member", "this is not the token of the link")
            self._folder.admit(self._settings, application.card, self._me.clock.now_ms())
        except FrameRejected as error:
            self._journal.totals.reject(error.reason)
            if application is not None:
                self._relay.send(name, application.refuse(error.what))
            self._wake()
            return
        self._run_end()
        assert self._end is not None
        self._end.take(hello)

    def _take(self, note: Note) -> None:
        try:
            self._scope.isolate("answering the other site", self._queries.take(decode_query(note.body)))
        except FrameRejected as error:
            self._journal.totals.reject(error.reason)

    async def _meet(self) -> None:
        """Return when the voters of the other site are known. No key can be encrypted before that."""
        settings = self._settings
        while not settings.their_voters:
            if not (raw := await self._queries.ask("recipient")):
                await asyncio.sleep(MEET_S)
            elif Recipient.check(raw).invitation != self._invitation:
                raise FrameRejected("member", "the other end does not have this link's token")
            else:
                self._folder.write(msgspec.structs.replace(settings, their_voters=raw))
                settings.their_voters = raw

    async def _find_routes(self, working: Callable[[], None]) -> None:
        rules = self._rules
        held = carried(self._book.grants_of(self._me.identity.tag), self._invitation)
        for pattern in rules.routes:
            fix = (
                f"meshfold link grant {self._site} {self._invitation} --route '{pattern}'"
                + " --blind" * rules.blind
            )
            self._note(
                f"grant for {pattern}",
                "" if selects(held, pattern) else f"there is none; at a voter, run: {fix}",
            )
        await self._meet()
        for listed in await self._log.routes():
            text = listed.address
            if (
                text in self._exported
                or not selects(rules.routes, text)
                or self._address(text).owner == self._me.name
            ):
                continue
            route = Route(self._address(text), Schema.bytes(), listed.secrecy)
            latest = listed.contract == "latest"
            if is_mirror(text) and (state := await self._log.state(route)) is not None:
                latest = state.retention.age_s is None
            self._exported.add(text)
            if covered(rules.metadata_first, text):
                self._export(route, METADATA, latest=latest)
            self._export(route, "", latest=latest)
        self._journal.totals.listed = rules.routes
        working()

    def _export(self, route: Route[Any], suffix: str, *, latest: bool) -> None:
        journal = self._journal
        name = route.address + suffix
        subject = f"sending {route.text}{suffix}"
        lane = journal.outgoing.get(name)
        if lane is None and len(journal.outgoing) >= LANES_MAX:
            self._note(subject, f"a link carries at most {LANES_MAX} routes")
            return
        lane = lane or journal.add_lane(name, os.urandom(8), outgoing=True, latest=latest)
        exporter = self._parts.exporter(journal, lane, route, self._settings)
        self._keep(subject, exporter.fill)
        if not suffix and not is_mirror(name):
            self._scope.spawn(f"acknowledging {route.text}", exporter.acknowledge())

    def _import(self) -> None:
        journal = self._journal
        theirs = self._settings.theirs
        for name, lane in journal.incoming.items():
            if name in self._importers:
                if lane.done < lane.head.parcels or (lane.early.numbers.ranges and journal.unstored(lane)):
                    self._importers[name].wake.set()
            elif theirs is not None:
                address = self._address(address_of(name))
                mirror = mirror_of(address, self._site)
                fingerprint = "" if is_mirror(name) else theirs.fingerprint
                self._importers[name] = LaneImporter(
                    self._log, journal, lane, mirror, self._rules, fingerprint
                )
                self._keep(f"storing {name.replace(address.text, address.short)}", self._importers[name].run)

    async def _check_store(self, working: Callable[[], None]) -> None:
        """Have the voters check the stream. That is done once in each interval, so a loss is found within two."""
        asked: dict[LaneImporter, list[tuple[int, bytes]]] = {}
        for importer in [self._importers[name] for name in self._importers if not self._refusal(name)]:
            if sum(map(len, asked.values())) + len(importer.unchecked) > CHECKED_MAX:
                await self._check(asked)
                asked = {}
            asked[importer] = importer.unchecked
        if asked or self._exported:
            await self._check(asked)
        working()

    async def _check(self, asked: dict[LaneImporter, list[tuple[int, bytes]]]) -> None:
        sought = [
            SoughtEntry(importer.mirror.address, seq, digest)
            for importer, entries in asked.items()
            for seq, digest in entries
        ]
        checked = await self._parts.voter_client.ask(DURABLE_CHECK, CheckStream(sought))
        for importer, entries in asked.items():
            importer.check(entries, checked)
