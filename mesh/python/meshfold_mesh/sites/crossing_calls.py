"""`CrossingCalls`: calls, write requests and lazy payloads that cross a link.

The asker's end checks the asker's grant on the route with the other site's name. The other end
checks what its rules let that site do, and then asks its own mesh, with the time that is left. Both
ends see these values.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.errors import GrantDenied, TransportTimeout, WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_core.payloads.reference import Reference
from meshfold_mesh.live.payloads.server import authorize
from meshfold_mesh.protocol.invocations import INVOKE, InvocationOutcome, InvocationRequest
from meshfold_mesh.protocol.link_table import covers_for_site
from meshfold_mesh.protocol.links import SITE_PAYLOAD, SITE_WRITE, SiteChunk, SiteWrite, SiteWritten
from meshfold_mesh.protocol.live import ChunkPart
from meshfold_mesh.sites.exchange import SiteCall
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.parts import LinkParts
from meshfold_security import Identity

__all__ = ("CrossingCalls",)

_CALL: Final = SiteCall("call", InvocationRequest, InvocationOutcome)
_WRITE: Final = SiteCall("write", SiteWrite, SiteWritten)
_PAYLOAD: Final = SiteCall("payload", SiteChunk, ChunkPart, urgent=False)
#: Bytes of a payload in one answer. On a slow line, a part that comes too late is sent again.
PART_BYTES: Final = 64 * 1024
#: The part of the time that the other site has to find a server.
#: The rest lets the caller learn that the call has not run.
SEARCH_SHARE: Final = 0.8


class CrossingCalls:
    """Serves the members of this mesh from its creation on.

    :param links: by site, as they change
    """

    def __init__(self, parts: LinkParts, links: Mapping[str, SiteLink]) -> None:
        self._parts = parts
        self._clock = parts.me.clock
        self._links = links
        parts.responder.serve(INVOKE, self._pass_call)
        parts.responder.serve(SITE_WRITE, self._pass_write)
        parts.responder.serve(SITE_PAYLOAD, self._pass_payload)

    def serve(self, link: SiteLink) -> None:
        """Also serve the other site of a link."""
        link.exchange.serve(_CALL, partial(self._call, link))
        link.exchange.serve(_WRITE, partial(self._write, link))
        link.exchange.serve(_PAYLOAD, partial(self._fetch, link))

    def _link_to(self, address: Address) -> SiteLink:
        link = self._links.get(address.site or "")
        if link is None:
            what = f"{self._parts.me.name} runs no link to {address.site}"
            raise TransportTimeout(
                what, fix="see `meshfold link ls`", subject=address.short, may_have_run=False
            )
        return link

    def _check_request(self, sender: Identity, text: str, size_bytes: int) -> Address:
        """Return an address if the sender may make requests there, within the budget of its grant."""
        trust = self._parts.trust
        address = Address.parse(text)
        decision = trust.book.require(sender.tag, Action.WRITE_REQUEST, address)
        if decision.limits:
            trust.budgets.spend(decision, events=1, size_bytes=size_bytes, now_ns=self._clock.mono_ns())
        return address

    def _left_s(self, left_s: float, deadline_ms: int) -> float:
        return min(left_s, (deadline_ms - self._clock.now_ms()) / 1000)

    async def _pass_call(self, sender: Identity, invocation: InvocationRequest) -> InvocationOutcome:
        address = self._check_request(sender, invocation.address, len(invocation.request.data))
        left_s = self._left_s(invocation.left_s, invocation.deadline_ms)
        if left_s <= 0:
            return InvocationOutcome("late", self._clock.now_ms())
        try:
            request = structs.replace(invocation, address=address.at_home.text)
            outcome = await self._link_to(address).exchange.ask(_CALL, request, left_s)
        except TransportTimeout as error:
            outcome = InvocationOutcome("cancelled" if error.fields.get("may_have_run") else "not_served", 0)
        return structs.replace(outcome, now_ms=self._clock.now_ms())

    async def _pass_write(self, sender: Identity, request: SiteWrite) -> SiteWritten:
        address = self._check_request(sender, request.address, len(request.value.data))
        left_s = self._left_s(request.left_s, request.deadline_ms)
        if left_s <= 0:
            what = f"the request for {address.short} has reached the link too late, and was not sent"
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
                sender.name, "PAYLOAD_OPEN", address, "a grant with limits opens no payloads of other sites"
            )
        link = self._link_to(address)
        query = structs.replace(request.query, route=(link.home_of(address.tag) or address.at_home).text)
        return await link.exchange.ask(_PAYLOAD, structs.replace(request, query=query), request.timeout_s)

    def _served(self, link: SiteLink, text: str, plane: str) -> Address:
        """Return an address if the rules let the other site make requests there."""
        address = Address.parse(text)
        if address.plane != plane or address.placeholders:
            raise WiringError(f"{address.short} takes no such requests", item=address.short)
        if not covers_for_site(link.table.serves, link.name, address.text):
            fix = f"at that site, add it to `serves` of [links.{link.table.name}]"
            raise _denied(link.name, "WRITE_REQUEST", address, fix)
        self._parts.policy_sync.require_fresh()
        return address

    async def _call(self, link: SiteLink, invocation: InvocationRequest, left_s: float) -> InvocationOutcome:
        address = self._served(link, invocation.address, "query")
        return await self._parts.calls().pass_on(address, invocation, left_s, SEARCH_SHARE * left_s)

    async def _write(self, link: SiteLink, request: SiteWrite, left_s: float) -> SiteWritten:
        address = self._served(link, request.address, "write")
        return await self._parts.writes.pass_on(address, request, left_s)

    async def _fetch(self, link: SiteLink, request: SiteChunk, left_s: float) -> ChunkPart:
        address = Address.parse(request.query.route)
        if not covers_for_site(link.table.payloads, link.name, address.text):
            fix = f"at that site, add it to `payloads` of [links.{link.table.name}]"
            raise _denied(link.name, "PAYLOAD_OPEN", address, fix)
        part = await self._parts.payloads.ask_producer(request.producer, request.query, left_s)
        return ChunkPart(part.data[:PART_BYTES], part.more or len(part.data) > PART_BYTES)


def _denied(who: str, action: str, address: Address, fix: str) -> GrantDenied:
    route = "/".join(address.tokens[2:5])
    return GrantDenied(
        f"{who} may not use {route} over a link", fix=fix, principal=who, action=action, route=route
    )
