"""`SiteQueries`: passes `why` and `trace` to the other site, and answers those of the other site.

The answering end asks its own mesh, so the other site learns only of routes for which that end has META_READ. The asking end renames
each route to its mirror, so this mesh's grants on the mirrors decide who sees the answer.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Generator
from typing import Any, Final

import msgspec

from meshfold.core import Address
from meshfold.core.errors import FrameRejected, MeshfoldError
from meshfold.core.model.registry import Action
from meshfold.mesh.member.authorization import require_action
from meshfold.mesh.protocol.lineage import DEPTH_MAX, filter_causes, unknown_event
from meshfold.mesh.protocol.site_names import LINK_PREFIX, mirror_of
from meshfold.mesh.rpc.answer_checks import check_form
from meshfold.mesh.sites.messages import ANSWER_BYTES_MAX, Answer, Ask
from meshfold.mesh.sites.parts import LinkNode
from meshfold.mesh.telemetry import merge
from meshfold.security import Identity

__all__ = ("SiteQueries",)

#: Queries that an end works on at once, in both directions.
OPEN_MAX: Final = 32
#: Seconds that the other site has to answer. It is less for spans, because all nodes are asked for them with one timeout.
SITE_S: Final = 9.0
SPANS_S: Final = 4.0
#: Seconds that the nodes of this site have for their spans.
NODE_S: Final = 3.0


class SiteQueries:
    """The queries of one link. They are sent once, and never wait for a site that is away.

    :param post: sends a message, or returns False if it cannot
    :param recipient: the record of this mesh's voters, which the other end asks for once
    """

    def __init__(
        self, node: LinkNode, site: str, post: Callable[[Ask | Answer], bool], recipient: bytes
    ) -> None:
        self._node = node
        self._runtime = node.session.site_parts().runtime
        self._site = site
        self._post = post
        self._recipient = recipient
        self._open: list[Ask] = []
        self._answers: dict[bytes, asyncio.Future[bytes]] = {}

    def _admits(self, ask: Ask) -> bool:
        """Refuse a query that has come round in a circle: it is open here already, and had more depth left then."""
        circles = any(
            (one.command, one.subject) == (ask.command, ask.subject) and one.depth > ask.depth
            for one in self._open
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

    async def take(self, message: Ask | Answer) -> None:
        """Take a message of the other end."""
        if isinstance(message, Ask):
            document = b""
            if self._admits(message):
                with self._working_on(message):
                    document = await self._answer(message)
            self._post(Answer(message.id, document if len(document) <= ANSWER_BYTES_MAX else b""))
        elif (waiting := self._answers.get(message.id)) is not None and not waiting.done():
            waiting.set_result(message.document)

    async def _answer(self, ask: Ask) -> bytes:
        if ask.command == "recipient":
            return self._recipient
        runtime = self._runtime
        depth = ask.depth - 1
        require_action(runtime.book, runtime.identity, Action.META_READ, "answer queries")
        if ask.command == "why":
            tree = await self._node.query(
                "why", node=runtime.name, event=ask.subject, depth=depth, sites=True
            )
            return msgspec.json.encode(tree) if tree["route"] else b""
        args: dict[str, Any] = {"trace" if ask.command == "trace" else "event": ask.subject}
        everyone = await self._node.query("trace", timeout=NODE_S, depth=depth, **args)
        found = [one for one in everyone["answers"].values() if one["spans"]]
        return msgspec.json.encode(found[0] | merge(found[0]["trace_id"], found)) if found else b""

    async def _document(self, sender: Identity, command: str, subject: object, args: dict[str, Any]) -> Any:
        require_action(self._runtime.book, sender, Action.META_READ, "ask another site")
        raw = await self.ask(command, str(subject), args.get("depth", DEPTH_MAX)) if subject else b""
        try:
            document = msgspec.json.decode(raw)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
            return None
        check_form("why" if command == "why" else "trace", document, self._site)
        return document

    def _renamed(self, row: dict[str, Any], field: str) -> dict[str, Any]:
        """Return a row with the names that its route and its node have in this mesh."""
        route = mirror_of(Address.parse(row["route"]), self._site)
        node = row[field]
        # A node is shown at the site that its route is accepted from, whichever site the answer names.
        origin = "@" + route.addr.owner.removeprefix(LINK_PREFIX)
        return row | {"route": route.text, field: node.removesuffix(origin) + origin}

    def _may_read(self, sender: Identity, route: str) -> bool:
        book = self._runtime.book
        address = Address.parse(route)
        # The other site speaks only for the sites whose routes are accepted from it.
        accepted = book.probe(self._runtime.identity.tag, Action.OWN, address).allowed
        return accepted and book.probe(sender.tag, Action.META_READ, address).allowed

    async def why(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `site_why`: the causes of an event as the other site knows them."""

        def renamed(tree: dict[str, Any]) -> dict[str, Any]:
            unknown = unknown_event(tree["event"], "")
            if not tree["route"]:
                return unknown
            return (
                unknown | self._renamed(tree, "node") | {"causes": [renamed(one) for one in tree["causes"]]}
            )

        event = str(args.get("event", ""))
        tree = await self._document(sender, "why", event, args) or unknown_event(event, "")
        return filter_causes(renamed(tree), lambda route: self._may_read(sender, route))

    async def trace(self, sender: Identity, args: dict[str, Any]) -> dict[str, Any]:
        """Answer `trace` with the spans that the other site has of a trace or of an event."""
        command = "trace" if args.get("trace") else "event"
        found: dict[str, Any] = await self._document(sender, command, args.get(command), args) or {
            "spans": []
        }
        renamed = (self._renamed(span, "service") for span in found["spans"])
        spans = [span for span in renamed if self._may_read(sender, span["route"])]
        return (found if spans else {"trace_id": None, "event": None}) | {"spans": spans}
