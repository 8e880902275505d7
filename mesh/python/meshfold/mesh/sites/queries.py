"""`SiteQueries`: passes `why` and `trace` to the other site, and answers those of the other site.

The answering end asks its own mesh, so the other site learns only of routes for which that end has META_READ. The asking end renames
each route to its mirror, so this mesh's grants on the mirrors decide who sees the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Generator
from typing import Final, Protocol

import msgspec
from msgspec import structs

from meshfold.core import Address
from meshfold.core.errors import FrameRejected, MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import require_action
from meshfold.mesh.member.this_node import ThisNode
from meshfold.mesh.protocol.call import Answers, AnswerT, Call, RequestT
from meshfold.mesh.protocol.lineage import (
    DEPTH_MAX,
    WHY,
    AskWhy,
    Cause,
    check_depth,
    filter_causes,
    unknown_event,
)
from meshfold.mesh.protocol.site_names import LINK_PREFIX, mirror_of
from meshfold.mesh.protocol.traces import NO_TRACE, TRACE, AskTrace, Span, Trace, merge_spans
from meshfold.mesh.sites.messages import ANSWER_BYTES_MAX, Ask, SiteAnswer
from meshfold.security import GrantBook, Identity

__all__ = ("LinkNode", "SiteQueries")

#: Queries that an end works on at once, in both directions.
OPEN_MAX: Final = 32
#: Seconds that the other site has to answer. It is less for spans, because all nodes are asked for them with one timeout.
SITE_S: Final = 9.0
SPANS_S: Final = 4.0
#: Seconds that the nodes of this site have for their spans.
NODE_S: Final = 3.0


class LinkNode(Protocol):
    """The two methods of a connected `Node` with which a link asks its own mesh."""

    def query(
        self,
        call: Call[RequestT, AnswerT],
        request: RequestT,
        /,
        *,
        node: str | None = None,
        timeout: float | None = None,
    ) -> Awaitable[AnswerT]:
        """See `Node.query`."""
        ...

    def query_all(
        self, call: Call[RequestT, AnswerT], request: RequestT, /, *, timeout: float | None = None
    ) -> Awaitable[Answers[AnswerT]]:
        """See `Node.query_all`."""
        ...


class SiteQueries:
    """The queries of one link. They are sent once, and never wait for a site that is away.

    :param post: sends a message, or returns False if it cannot
    :param recipient: the record of this mesh's voters, which the other end asks for once
    """

    def __init__(
        self,
        me: ThisNode,
        book: GrantBook,
        node: LinkNode,
        site: str,
        post: Callable[[Ask | SiteAnswer], bool],
        recipient: bytes,
    ) -> None:
        self._node = node
        self._me = me
        self._book = book
        self._site = site
        self._post = post
        self._recipient = recipient
        self._open: list[Ask] = []
        self._answers: dict[bytes, asyncio.Future[bytes]] = {}

    def _admits(self, ask: Ask) -> bool:
        """Refuse a query that has come round in a circle: it is open here already, and had more depth left then."""
        circles = any(
            (question.command, question.subject) == (ask.command, ask.subject) and question.depth > ask.depth
            for question in self._open
        )
        return ask.depth > 0 and not circles and len(self._open) < OPEN_MAX

    @contextlib.contextmanager
    def _working_on(self, ask: Ask) -> Generator[None]:
        self._open.append(ask)
        try:
            with contextlib.suppress(MeshfoldError, TimeoutError):
                yield
        finally:
            self._open.remove(ask)
            self._answers.pop(ask.id, None)

    async def ask(self, command: str, subject: str = "", depth: int = DEPTH_MAX) -> bytes:
        """Return the other site's answer; empty if there is none.

        :raises FrameRejected: with reason `decode` if an argument is invalid
        """
        try:
            ask = msgspec.convert([Ask.__struct_config__.tag, os.urandom(8), command, subject, depth], Ask)
        except msgspec.ValidationError as error:
            raise FrameRejected("decode", str(error)) from None
        if self._admits(ask) and self._post(ask):
            with self._working_on(ask):
                answer = self._answers[ask.id] = asyncio.Future[bytes]()
                return await asyncio.wait_for(answer, SITE_S if command == "why" else SPANS_S)
        return b""

    async def take(self, message: Ask | SiteAnswer) -> None:
        """Take a message of the other end."""
        if isinstance(message, Ask):
            document = b""
            if self._admits(message):
                with self._working_on(message):
                    document = await self._answer(message)
            self._post(SiteAnswer(message.id, document if len(document) <= ANSWER_BYTES_MAX else b""))
        elif (waiting := self._answers.get(message.id)) is not None and not waiting.done():
            waiting.set_result(message.document)

    async def _answer(self, ask: Ask) -> bytes:
        if ask.command == "recipient":
            return self._recipient
        depth = ask.depth - 1
        require_action(self._book, self._me.identity, Action.META_READ, "answer queries")
        if ask.command == "why":
            tree = await self._node.query(WHY, AskWhy(ask.subject, depth, sites=True))
            return msgspec.json.encode(tree) if tree.route else b""
        asked = (
            AskTrace(ask.subject, depth=depth)
            if ask.command == "trace"
            else AskTrace(event=ask.subject, depth=depth)
        )
        everyone = await self._node.query_all(TRACE, asked, timeout=NODE_S)
        traces = [trace for trace in everyone.answers.values() if trace.spans]
        return msgspec.json.encode(structs.replace(traces[0], spans=merge_spans(traces))) if traces else b""

    async def _pass_on(self, sender: Identity, command: str, subject: str, depth: int) -> bytes:
        require_action(self._book, sender, Action.META_READ, "ask another site")
        return await self.ask(command, subject, depth) if subject else b""

    def _renamed(self, route: str, node: str) -> tuple[str, str]:
        """Return the names that a route and a node of the other site have in this mesh."""
        mirror = mirror_of(Address.parse(route), self._site)
        # A node is shown at the site that its route is accepted from, whichever site the answer names.
        origin = "@" + mirror.addr.owner.removeprefix(LINK_PREFIX)
        return mirror.text, node.removesuffix(origin) + origin

    def _renamed_causes(self, tree: Cause) -> Cause:
        if not tree.route:
            return unknown_event(tree.event)
        route, node = self._renamed(tree.route, tree.node)
        return structs.replace(
            tree, route=route, node=node, causes=[self._renamed_causes(cause) for cause in tree.causes]
        )

    def _may_read(self, sender: Identity, route: str) -> bool:
        book = self._book
        address = Address.parse(route)
        # The other site speaks only for the sites whose routes are accepted from it.
        accepted = book.probe(self._me.identity.tag, Action.OWN, address).allowed
        return accepted and book.probe(sender.tag, Action.META_READ, address).allowed

    async def why(self, sender: Identity, asked: AskWhy) -> Cause:
        """Answer `SITE_WHY`: the causes of an event as the other site knows them."""
        raw = await self._pass_on(sender, "why", asked.event, asked.depth)
        if not raw:
            return unknown_event(asked.event)
        tree = WHY.decode_answer(raw, self._site)
        check_depth(tree, self._site)
        return filter_causes(self._renamed_causes(tree), lambda route: self._may_read(sender, route))

    async def trace(self, sender: Identity, asked: AskTrace) -> Trace:
        """Answer `TRACE` with the spans that the other site has of a trace or of an event."""
        raw = await self._pass_on(
            sender, "trace" if asked.trace else "event", asked.trace or asked.event, asked.depth
        )
        trace = TRACE.decode_answer(raw, self._site) if raw else NO_TRACE
        spans: list[Span] = []
        for span in trace.spans:
            route, service = self._renamed(span.route, span.service)
            if self._may_read(sender, route):
                spans.append(structs.replace(span, route=route, service=service))
        return structs.replace(trace, spans=spans) if spans else NO_TRACE
