"""Forwards `why` and `trace` queries to other sites, and responds to theirs.

The responding end omits every route that its rules do not send to the requesting site. The requesting end
adds the site name to each route, so this mesh's grants on those routes decide who sees the response. A query
is sent only once, and never waits for an offline site.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Generator, Mapping
from functools import partial
from typing import Final

from msgspec import structs

from meshfold_core.concurrency.tasks import Subtasks, all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.address import Address
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.registry import Action
from meshfold_mesh.member.authorization import require_action
from meshfold_mesh.protocol.lineage import (
    SITE_WHY,
    WHY,
    Cause,
    LineageQuery,
    check_depth,
    filter_causes,
    unknown_event,
)
from meshfold_mesh.protocol.site_names import is_mirror, mirror_of
from meshfold_mesh.protocol.traces import NO_TRACE, TRACE, Span, Trace, TraceQuery, merge_spans
from meshfold_mesh.sites.exchange import SiteCall
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.parts import LinkNode, LinkParts
from meshfold_security import Identity

__all__ = ("SiteQueries",)

#: The responses are JSON documents.
_WHY: Final = SiteCall("why", LineageQuery, bytes, urgent=False)
_TRACE: Final = SiteCall("trace", TraceQuery, bytes, urgent=False)
#: The timeouts for the remote site, in seconds. The one for spans is shorter, because a trace query to all
#: nodes has a single timeout.
SITE_S: Final = 9.0
SPANS_S: Final = 4.0
#: The timeout in seconds for collecting spans from this site's nodes.
NODE_S: Final = 3.0
ANSWER_BYTES_MAX: Final = 256 * 1024


def _without_contents(tree: Cause) -> Cause:
    """A site gets keys and values only in frames. The store also has those from before it was linked."""
    causes = [_without_contents(cause) for cause in tree.causes if cause.direct]
    return structs.replace(tree, device=None, key=None, value=None, missing=None, causes=causes)


def _unless_too_large(document: bytes) -> bytes:
    return document if len(document) <= ANSWER_BYTES_MAX else b""


class SiteQueries:
    """Serves the members of this mesh as soon as it is created.

    :param links: a live mapping from site name to link
    """

    def __init__(
        self,
        parts: LinkParts,
        node: LinkNode,
        links: Mapping[str, SiteLink],
    ) -> None:
        self._me = parts.me
        self._book = parts.trust.book
        self._node = node
        self._own_causes = parts.causes
        self._links = links
        #: by site and subject: the number of forwarded queries that are pending
        self._open: Counter[tuple[str, str]] = Counter()
        parts.responder.serve(SITE_WHY, self._why)
        parts.responder.serve(TRACE, self._trace)

    def serve(self, link: SiteLink) -> None:
        """Also serve queries from the remote site of `link`."""
        link.exchange.serve(_WHY, partial(self._answer_why, link))
        link.exchange.serve(_TRACE, partial(self._answer_trace, link))

    @contextlib.contextmanager
    def _passing_on(self, link: SiteLink, subject: str) -> Generator[None]:
        self._open[link.name, subject] += 1
        try:
            with contextlib.suppress(MeshfoldError):
                yield
        finally:
            self._open -= Counter([(link.name, subject)])

    def _sites_for(self, subject: str, depth: int, *, is_passed_on: bool) -> list[SiteLink]:
        """Return the links to forward a query to.

        A query from another site is forwarded only if this site forwards routes, and never around a cycle.
        """
        links = self._links.values()
        forwards = any(is_mirror(pattern) for link in links for pattern in link.table.sends)
        if not subject or depth <= 0 or (is_passed_on and not forwards):
            return []
        return [
            link
            for link in links
            if link.end.present and not (is_passed_on and self._open[link.name, subject])
        ]

    # Outgoing queries.

    def _renamed(self, link: SiteLink, route: str, node: str) -> tuple[str, str]:
        """Return the local names of a remote route and node.

        A site may report only on itself and on the sites that it forwards.
        """
        mirror = mirror_of(Address.parse(route), link.name)
        if mirror.addr.site not in (link.name, *link.table.origins):
            return "", ""
        origin = f"@{mirror.addr.site}"
        return mirror.text, node.removesuffix(origin) + origin

    def _renamed_causes(self, link: SiteLink, tree: Cause) -> Cause:
        if tree.route and Address.parse(tree.route).site == link.our_name:
            # The lineage has led back to this site, whose own records are authoritative.
            return unknown_event(tree.event)
        route, node = self._renamed(link, tree.route, tree.node) if tree.route else ("", "")
        if not route:
            return unknown_event(tree.event)
        causes = [self._renamed_causes(link, cause) for cause in tree.causes]
        return structs.replace(tree, route=route, node=node, causes=causes)

    def _may_read(self, sender: Identity, route: str) -> bool:
        return bool(route) and self._book.probe(sender.tag, Action.META_READ, Address.parse(route)).allowed

    async def _why(self, sender: Identity, asked: LineageQuery) -> Cause:
        """Handle `SITE_WHY`: return the causes of an event as another site knows them."""
        return filter_causes(await self._causes(asked, is_passed_on=False), partial(self._may_read, sender))

    async def _causes(self, asked: LineageQuery, *, is_passed_on: bool) -> Cause:
        tag = parse_event_id(asked.event)[2]
        links = self._sites_for(asked.event, asked.depth, is_passed_on=is_passed_on)
        if asked.site:
            links = [link for link in links if asked.site in (link.name, *link.table.origins)]
        senders = [
            link
            for link in links
            if any(importer.mirror.addr.home_tag == tag for importer in link.importers.values())
        ]
        async with Subtasks() as subtasks:
            tasks = [subtasks.start(self._causes_at(link, asked)) for link in senders or links]
            for answer in asyncio.as_completed(tasks):
                if (tree := await answer).route:
                    return tree
        return unknown_event(asked.event)

    async def _causes_at(self, link: SiteLink, asked: LineageQuery) -> Cause:
        with self._passing_on(link, asked.event):
            if raw := await link.exchange.ask(_WHY, asked, SITE_S):
                tree = WHY.decode_response(raw, link.name)
                check_depth(tree, link.name)
                return structs.replace(self._renamed_causes(link, tree), event=asked.event)
        return unknown_event(asked.event)

    async def _trace(self, sender: Identity, asked: TraceQuery) -> Trace:
        """Handle `TRACE`: return the spans that other sites hold for a trace or an event."""
        require_action(self._book, sender, Action.META_READ, "ask another site")
        links = self._sites_for(
            asked.trace or asked.event, asked.depth, is_passed_on=self._me.is_ours(sender)
        )
        traces = [
            trace for trace in await all_of(self._trace_at(link, asked) for link in links) if trace.spans
        ]
        traces = [trace for trace in traces if trace.trace_id == traces[0].trace_id]
        spans = [span for span in merge_spans(traces) if self._may_read(sender, span.route)]
        return structs.replace(traces[0], spans=spans) if spans else NO_TRACE

    async def _trace_at(self, link: SiteLink, asked: TraceQuery) -> Trace:
        with self._passing_on(link, asked.trace or asked.event):
            query = TraceQuery(asked.trace, "" if asked.trace else asked.event, depth=asked.depth)
            if raw := await link.exchange.ask(_TRACE, query, SPANS_S):
                trace = TRACE.decode_response(raw, link.name)
                return structs.replace(trace, spans=[self._renamed_span(link, span) for span in trace.spans])
        return NO_TRACE

    def _renamed_span(self, link: SiteLink, span: Span) -> Span:
        address = Address.parse(span.route)
        if address.site == link.our_name:
            return structs.replace(span, route=address.at_home.short, service=f"{span.service}@{link.name}")
        route, service = self._renamed(link, span.route, span.service)
        return structs.replace(span, route=route, service=service)

    # Incoming queries.

    def _may_show(self, link: SiteLink, route: str) -> bool:
        address = Address.parse(route) if route else None
        return (
            address is not None
            and not link.table.blind
            and (link.sends(address.text) or address.site == link.name)
        )

    async def _answer_why(self, link: SiteLink, asked: LineageQuery, left_s: float) -> bytes:
        if asked.depth <= 0:
            return b""
        deeper = structs.replace(asked, depth=asked.depth - 1)
        tree = _without_contents(await self._own_causes(deeper.event, deeper.depth))
        if not tree.known:
            if tree.node in ("", parse_event_id(asked.event)[0].hex()):
                # The route in its id only has the same name as one of this site.
                tree = unknown_event(asked.event)
            with self._passing_on(link, asked.event):
                forwarded = await self._causes(deeper, is_passed_on=True)
                tree = forwarded if forwarded.route else tree
        shown = filter_causes(tree, partial(self._may_show, link))
        return _unless_too_large(WHY.response_codec.encode(shown, link.format_level)) if shown.route else b""

    async def _answer_trace(self, link: SiteLink, asked: TraceQuery, left_s: float) -> bytes:
        if asked.depth <= 0 or not (asked.trace or asked.event):
            return b""
        with self._passing_on(link, asked.trace or asked.event):
            deeper = TraceQuery(asked.trace, asked.event, depth=asked.depth - 1)
            everyone = await self._node.admin.query_all(TRACE, deeper, timeout=NODE_S)
            traces = [trace for trace in everyone.answers.values() if trace.spans]
            if spans := [span for span in merge_spans(traces) if self._may_show(link, span.route)]:
                return _unless_too_large(
                    TRACE.response_codec.encode(structs.replace(traces[0], spans=spans), link.format_level)
                )
        return b""
