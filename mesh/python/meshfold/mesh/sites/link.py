"""Runs one end of a link: the endpoint, its connection to the relay, and an exporter or importer for each route."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections import deque
from collections.abc import Awaitable, Callable
from functools import cached_property, lru_cache, partial
from typing import Any, Final, Literal, Protocol

import msgspec
from meshfold.core import Address, Route, Schema
from meshfold.core.errors import ConfigError, MeshfoldError, TooLarge, WiringError
from meshfold.core.model.registry import Action
from meshfold.core.ports import Message
from meshfold.mesh.durable.messages import from_document
from meshfold.mesh.durable.proofs import ASK_S
from meshfold.mesh.durable.routes import DurableRoutes
from meshfold.mesh.enrolment.local_enrolment import LINK_PREFIX
from meshfold.mesh.rpc.voter_client import VoterClient
from meshfold.mesh.runtime.policy_sync import PolicySync
from meshfold.mesh.runtime.runtime import Runtime
from meshfold.mesh.sites.endpoint import Endpoint, Now
from meshfold.mesh.sites.exporter import SHREDDABLE, Exporter
from meshfold.mesh.sites.folder import LinkFolder, Settings
from meshfold.mesh.sites.importer import Importer
from meshfold.mesh.sites.journal import LANES_MAX, Journal, open_journal
from meshfold.mesh.sites.messages import WINDOW_BYTES
from meshfold.mesh.sites.names import mirror_of
from meshfold.mesh.sites.rules import covered
from meshfold.mesh.transport import Login, NatsTransport
from meshfold.mesh.transport.nats import check_urls
from meshfold.security.tunnel import Tunnel

__all__ = ("run_link",)

#: Seconds between two searches for new durable routes, and before work that failed begins again.
RETRY_S: Final = 2.0
#: Seconds between two commits, at least.
STEP_S: Final = 0.01
#: Bytes that wait for the endpoint, each message counted with 1 KiB more. What is dropped beyond that is repaired.
INBOX_BYTES_MAX: Final = 4 * WINDOW_BYTES

_log = logging.getLogger("meshfold.mesh")


class _Parts(Protocol):
    """What a link uses of a running node."""

    @property
    def runtime(self) -> Runtime: ...
    @property
    def policy_sync(self) -> PolicySync: ...
    @property
    def voter_client(self) -> VoterClient: ...
    @cached_property
    def durable(self) -> DurableRoutes: ...


class _Node(Protocol):
    @property
    def session(self) -> _Parts: ...


class _Listed(msgspec.Struct):
    """The answer to `durable_routes`: contract and secrecy by address."""

    routes: dict[str, tuple[str, Literal["sealed", "group", "none"]]]


async def run_link(node: _Node, site: str, *, relay: str | None = None, login: Login | None = None) -> None:
    """Carry routes to and from a site until cancelled. Cancelling it or killing the process loses nothing.

    It waits for the relay, the other site, the broker and the voters; `status` says what it waits for. It writes to the disk in
    the event loop, so give it a process of its own.

    :param node: the node `link-SITE`, entered with `async with`
    :param relay: a URL instead of the saved one
    :param login: for the relay
    :raises ConfigError: if there is no such link, it runs already, or it belongs to another node
    :raises StoreUnavailable, StoreDamaged: if its journal cannot be used
    """
    parts = node.session
    folder = LinkFolder(parts.runtime.context.state_dir, site)
    settings = folder.read()
    if settings.ours.node_pub != parts.runtime.keys.node_pub:
        raise ConfigError(
            f"the link to {site} was made with other keys", fix=f"run it as {folder.node}", item=site
        )
    check_urls(url := relay or settings.relay)
    with folder.lock(), open_journal(folder.journal) as journal:
        try:
            async with asyncio.TaskGroup() as tasks:
                await _Link(parts, folder, settings, journal, tasks).run(url, login)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None


class _Link:
    def __init__(
        self,
        parts: _Parts,
        folder: LinkFolder,
        settings: Settings,
        journal: Journal,
        tasks: asyncio.TaskGroup,
    ) -> None:
        runtime = self._runtime = parts.runtime
        self._log, self._voters, self._policy_sync = parts.durable.log, parts.voter_client, parts.policy_sync
        self._site, self._settings, self._rules = folder.site, settings, settings.rules
        self._journal, self._tasks = journal, tasks
        tunnel = Tunnel(
            runtime.keys,
            settings.ours,
            settings.secret,
            lambda card: folder.admit(settings, card, runtime.clock.now_ms()),
        )
        self._endpoint = Endpoint(
            tunnel,
            journal,
            settings.rules,
            may_leave=self._may_leave,
            refusal=self._refusal,
            new_id=partial(os.urandom, 8),
        )
        ends = "ba" if settings.invited_until_ms is None else "ab"
        self._ours, self._theirs = (f"mflink.{tunnel.id.hex()}.{end}" for end in ends)
        self._transport: NatsTransport | None = None
        self._inbox: deque[bytes] = deque()
        self._inbox_bytes = 0
        self._wake = asyncio.Event()
        self._exported: set[str] = set()
        self._importers: dict[str, Importer] = {}
        self._address = lru_cache(2 * LANES_MAX)(Address.parse)
        journal.totals.problems.clear()

    def _allows(self, action: Action, address: Address) -> bool:
        return self._runtime.book.decide(self._runtime.identity.tag, action, address).allowed

    def _may_leave(self, route: str) -> bool:
        allowed = covered(self._rules.routes, route) and self._allows(
            Action.PAYLOAD_OPEN, self._address(route)
        )
        # A node that hears no voter would not learn of a revocation.
        return allowed and self._policy_sync.may_send(None)

    def _refusal(self, route: str) -> str:
        try:
            address = self._address(route)
        except WiringError:
            return "this is not a route"
        if address.text != route or not covered(self._rules.accept, route):
            return "the receiving site does not accept this route"
        return (
            ""
            if self._allows(Action.OWN, mirror_of(address, self._site).addr)
            else "the receiving end has no grant to store it"
        )

    def _note(self, subject: str, problem: str = "") -> None:
        """Set or clear a problem, for `meshfold link ls`, the node's health and the log."""
        problems, key = self._journal.totals.problems, f"link {subject}"
        if not problem:
            problems.pop(subject, None)
            self._runtime.problems.clear(key)
        elif problems.get(subject) != problem:
            problems[subject] = problem
            self._runtime.problems.report(key, f"{subject}: {problem}")
            _log.warning("link to %s, %s: %s", self._site, subject, problem)

    def _keep(self, subject: str, work: Callable[[Callable[[], None]], Awaitable[None]]) -> None:
        """Run work again and again. Its error is a problem until it calls its argument."""

        def working() -> None:
            self._note(subject)
            self._wake.set()

        async def repeat() -> None:
            while True:
                try:
                    await work(working)
                except MeshfoldError as error:
                    self._note(subject, str(error))
                await asyncio.sleep(RETRY_S)

        self._tasks.create_task(repeat())

    async def run(self, url: str, login: Login | None) -> None:
        self._keep("relay", partial(self._connect, url, login))
        if self._rules.routes:
            self._keep("routes", self._find_routes)
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._rules.interval_s / 2):
                    await self._wake.wait()
            self._wake.clear()
            self._step()
            await asyncio.sleep(STEP_S)

    def _step(self) -> None:
        now = Now(self._runtime.clock.now_ms(), self._runtime.clock.mono_ms())
        while self._inbox:
            self._endpoint.receive(self._inbox.popleft(), now)
        self._inbox_bytes = 0
        transport = self._transport
        online = transport is not None and transport.connected and not transport.congested
        for message in self._endpoint.poll(now, online=online):
            assert transport is not None
            try:
                transport.send(self._theirs, message)
            except TooLarge:
                self._note("message size", "the relay refuses large messages; set its max_payload to 1MB")
        self._import()

    async def _connect(self, url: str, login: Login | None, working: Callable[[], None]) -> None:
        transport = NatsTransport(url, name="link", login=login, inbox_prefix=f"{self._ours}.inbox")
        try:
            await transport.connect()
            await transport.subscribe(self._ours, self._on_message)
            self._transport = transport
            working()
            while True:
                await asyncio.sleep(RETRY_S)
                self._note("relay", "" if transport.connected else "the connection is lost")
        finally:
            self._transport = None
            await transport.close()

    def _on_message(self, message: Message) -> None:
        self._inbox_bytes += len(message.data) + 1024
        if self._inbox_bytes <= INBOX_BYTES_MAX:
            self._inbox.append(message.data)
        else:
            rejected = self._journal.totals.rejected
            rejected["limit"] = rejected.get("limit", 0) + 1
        self._wake.set()

    async def _find_routes(self, working: Callable[[], None]) -> None:
        answer = await self._voters.ask("durable_routes", {}, ASK_S)
        for text, (contract, secrecy) in from_document(answer, _Listed).routes.items():
            address = self._address(text)
            # What came from another site is never passed on, so links form no loops.
            if (
                text not in self._exported
                and covered(self._rules.routes, text)
                and not address.owner.startswith(LINK_PREFIX)
            ):
                self._export(Route(address, Schema.bytes(), secrecy), latest=contract == "latest")
        held = [
            one.pattern
            for grant in self._runtime.book.grants_of(self._runtime.identity.tag)
            for one in grant.capabilities
            if one.actions & Action.PAYLOAD_OPEN
        ]
        for pattern in self._rules.routes:
            self._note(
                f"grant for {pattern}",
                "" if covered(held, pattern) else f"{self._runtime.name} has none with PAYLOAD_OPEN",
            )
        working()

    def _export(self, route: Route[Any], *, latest: bool) -> None:
        journal, subject = self._journal, f"sending {route.text}"
        self._exported.add(route.address)
        lane = journal.outgoing.get(route.address)
        if self._runtime.keyring.epochs.outside(route.addr.tokens):
            self._note(subject, SHREDDABLE)
        elif lane is None and len(journal.outgoing) >= LANES_MAX:
            self._note(subject, f"a link carries at most {LANES_MAX} routes")
        else:
            lane = lane or journal.add_lane(route.address, os.urandom(8), outgoing=True, latest=latest)
            exporter = Exporter(
                self._runtime, self._log, journal, lane, route, self._rules, self._settings.ours
            )
            self._keep(subject, partial(exporter.fill, self._policy_sync))
            self._tasks.create_task(exporter.acknowledge())

    def _import(self) -> None:
        for route, lane in self._journal.incoming.items():
            if route not in self._importers and self._settings.theirs is not None:
                address = self._address(route)
                mirror = mirror_of(address, self._site)
                self._importers[route] = Importer(
                    self._log, self._journal, lane, mirror, self._rules, self._settings.theirs
                )
                self._keep(f"storing {address.short}", self._importers[route].run)
            elif route in self._importers and lane.done < lane.head.parcels:
                self._importers[route].arrived.set()
