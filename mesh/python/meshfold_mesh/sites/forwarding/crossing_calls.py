"""Forwards calls, write requests and lazy payload fetches across a link.

The caller's end checks the caller's grant on the route's remote name. The remote end checks what its rules
allow the calling site, and then sends the request into its own mesh with the remaining time. Both ends see
these values in plaintext. Encrypting them from node to node would need each site to know the members of the
other. As durable events with an expiry, they would depend on two wall clocks, and a caller could not learn
that its call has not run.
"""

import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

from msgspec import structs

from meshfold_core.concurrency.fair_semaphore import FairSemaphore
from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import GrantDenied, MeshfoldError, TransportTimeout, WiringError, WouldBlock
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.payloads.reference import Reference
from meshfold_mesh.live.payloads.server import authorize
from meshfold_mesh.protocol.invocations import (
    INVOKE,
    InvocationOutcome,
    InvocationOutcomes,
    InvocationRequest,
    Invocations,
    SingleInvocation,
)
from meshfold_mesh.protocol.limits import OPEN_REQUESTS
from meshfold_mesh.protocol.link_table import covers_for_site
from meshfold_mesh.protocol.links import SITE_PAYLOAD, SITE_WRITE, SiteChunk, SiteWrite, SiteWritten
from meshfold_mesh.protocol.live import ChunkPart
from meshfold_mesh.rpc.link_runner import no_direct_link
from meshfold_mesh.rpc.outcome_sender import OutcomeSender
from meshfold_mesh.rpc.responder import ResponseParts
from meshfold_mesh.sites.exchange import SiteCall
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.parts import LinkParts
from meshfold_security import Identity

__all__ = ("CrossingCalls",)

_CALL: Final = SiteCall("call", InvocationRequest, InvocationOutcome)
_WRITE: Final = SiteCall("write", SiteWrite, SiteWritten)
_PAYLOAD: Final = SiteCall("payload", SiteChunk, ChunkPart, urgent=False)
#: The maximum payload bytes in one response. On a slow connection, a part that arrives too late is sent
#: again.
PART_BYTES: Final = 64 * 1024
#: The fraction of the timeout in which the remote site must find a server. The remainder leaves time to
#: report to the caller that the call did not run.
SEARCH_SHARE: Final = 0.8
#: The concurrent write requests to one owner, and payload requests to one producer. Sites take turns, because
#: the recipient charges all of them to this node.
REQUESTS_EACH_MAX: Final = OPEN_REQUESTS.amount // 2


class CrossingCalls:
    """Serves the members of this mesh as soon as it is created.

    :param links: a live mapping from site name to link
    :param lacks_link: returns whether this mesh is known to have no link to a site
    """

    def __init__(
        self, parts: LinkParts, links: Mapping[str, SiteLink], lacks_link: Callable[[str], bool]
    ) -> None:
        self._parts = parts
        self._clock = parts.me.clock
        self._links = links
        self._lacks_link = lacks_link
        self._slots: WeakValueDictionary[str | bytes, FairSemaphore] = WeakValueDictionary()
        parts.responder.serve_in_parts(INVOKE, self._pass_calls)
        parts.responder.serve(SITE_WRITE, self._pass_write)
        parts.responder.serve(SITE_PAYLOAD, self._pass_payload)

    def serve(self, link: SiteLink) -> None:
        """Also serve requests from the remote site of `link`."""
        link.exchange.serve(_CALL, partial(self._call, link))
        link.exchange.serve(_WRITE, partial(self._write, link))
        link.exchange.serve(_PAYLOAD, partial(self._fetch, link))

    def _link_to(self, address: Address) -> SiteLink:
        site = address.site or ""
        link = self._links.get(site)
        if link is None:
            if self._lacks_link(site):
                raise no_direct_link(site)
            what = f"{self._parts.me.name} runs no link to {site}"
            raise TransportTimeout(
                what, fix="see `meshfold link ls`", subject=address.short, may_have_run=False
            )
        return link

    def _check_request(self, sender: Identity, text: str, size_bytes: int) -> Address:
        """Parse an address, and check that the sender's grant and its rate limits allow requests to it."""
        trust = self._parts.trust
        address = Address.parse(text)
        decision = trust.book.require(sender.tag, Action.WRITE_REQUEST, address)
        if decision.limits:
            trust.grant_rates.spend(decision, events=1, size_bytes=size_bytes, now_ns=self._clock.mono_ns())
        return address

    def _left_s(self, left_s: float, deadline_ms: int) -> float:
        return min(left_s, (deadline_ms - self._clock.now_ms()) / 1000)

    async def _pass_calls(
        self, sender: Identity, invocations: Invocations, parts: ResponseParts[InvocationOutcomes]
    ) -> InvocationOutcomes:
        outcomes = OutcomeSender(parts, len(invocations.calls))

        async def pass_call(index: int, call: SingleInvocation) -> None:
            request = InvocationRequest(invocations.address, *structs.astuple(call))
            try:
                outcomes.add(index, await self._pass_call(sender, request))
            except MeshfoldError as error:
                outcomes.reject(index, error)

        await all_of(pass_call(*own) for own in enumerate(invocations.calls))
        return await outcomes.last()

    async def _pass_call(self, sender: Identity, invocation: InvocationRequest) -> InvocationOutcome:
        address = self._check_request(sender, invocation.address, len(invocation.request.data))
        left_s = self._left_s(invocation.left_s, invocation.deadline_ms)
        if left_s <= 0:
            return InvocationOutcome("late", self._clock.now_ms())
        try:
            request = structs.replace(invocation, address=address.at_home.text)
            outcome = await self._link_to(address).exchange.ask(_CALL, request, left_s)
        except WouldBlock:
            outcome = InvocationOutcome("busy", 0)
        except TransportTimeout as error:
            outcome = InvocationOutcome("cancelled" if error.fields.get("may_have_run") else "not_served", 0)
        return structs.replace(outcome, now_ms=self._clock.now_ms())

    async def _pass_write(self, sender: Identity, request: SiteWrite) -> SiteWritten:
        address = self._check_request(sender, request.address, len(request.value.data))
        left_s = self._left_s(request.left_s, request.deadline_ms)
        if left_s <= 0:
            what = f"the request for {address.short} reached the link too late, and was not sent"
            raise TransportTimeout(what, fix="check the clocks", subject=address.short, may_have_run=False)
        passed = structs.replace(request, address=address.at_home.text)
        return await self._link_to(address).exchange.ask(_WRITE, passed, left_s)

    async def _pass_payload(self, sender: Identity, request: SiteChunk) -> ChunkPart:
        address = Address.parse(request.query.route)
        self._parts.policy_sync.require_fresh()
        if authorize(
            self._parts.trust.book, sender, address, Reference.parse(request.query.reference)
        ).limits:
            raise _denied(
                sender.name,
                "PAYLOAD_OPEN",
                address,
                "a grant with limits cannot open payloads from other sites",
            )
        link = self._link_to(address)
        query = structs.replace(request.query, route=(link.home_of(address.tag) or address.at_home).text)
        return await link.exchange.ask(_PAYLOAD, structs.replace(request, query=query), request.timeout_s)

    def _served(self, link: SiteLink, text: str, plane: str) -> Address:
        """Parse an address, and check that the rules allow the remote site to send requests to it."""
        address = Address.parse(text)
        if address.plane != plane or address.placeholders:
            raise WiringError(f"{address.short} does not accept this kind of request", item=address.short)
        if not covers_for_site(link.table.serves, link.name, address.text):
            fix = f"at that site, add it to `serves` of [links.{link.table.name}]"
            raise _denied(link.name, "WRITE_REQUEST", address, fix)
        self._parts.policy_sync.require_fresh()
        return address

    async def _call(self, link: SiteLink, invocation: InvocationRequest, left_s: float) -> InvocationOutcome:
        address = self._served(link, invocation.address, "query")
        invocation = structs.replace(invocation, site=link.name)
        return await self._parts.calls().pass_on(address, invocation, left_s, SEARCH_SHARE * left_s)

    async def _write(self, link: SiteLink, request: SiteWrite, left_s: float) -> SiteWritten:
        address = self._served(link, request.address, "write")
        async with self._turn(link, address.owner, left_s) as timeout_s:
            return await self._parts.writes.pass_on(address, request, timeout_s)

    @contextlib.asynccontextmanager
    async def _turn(self, link: SiteLink, recipient: str | bytes, left_s: float) -> AsyncGenerator[float]:
        """Wait for a site's turn to send a request, and yield the seconds that are left then."""
        slots = self._slots.setdefault(recipient, FairSemaphore(REQUESTS_EACH_MAX))
        began_ms = self._clock.mono_ms()
        await slots.acquire(link.party)
        try:
            yield max(0.0, left_s - (self._clock.mono_ms() - began_ms) / 1000)
        finally:
            slots.release(link.party)

    async def _fetch(self, link: SiteLink, request: SiteChunk, left_s: float) -> ChunkPart:
        address = Address.parse(request.query.route)
        if not covers_for_site(link.table.payloads, link.name, address.text):
            fix = f"at that site, add it to `payloads` of [links.{link.table.name}]"
            raise _denied(link.name, "PAYLOAD_OPEN", address, fix)
        async with self._turn(link, request.producer, left_s) as timeout_s:
            part = await self._parts.payloads.ask_producer(request.producer, request.query, timeout_s)
        return ChunkPart(part.data[:PART_BYTES], part.more or len(part.data) > PART_BYTES)


def _denied(who: str, action: str, address: Address, fix: str) -> GrantDenied:
    route = "/".join(address.tokens[2:5])
    return GrantDenied(
        f"{who} may not use {route} over a link", fix=fix, principal=who, action=action, route=route
    )
