"""Replicates trace spans between sites.

Spans travel on a durable route, so they survive an outage and keep their original timestamps. The node that
runs the links collects them from the nodes of its mesh, but only for routes whose metadata it may read. The
link node of the receiving site exports them, and retains the newest for `meshfold trace`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec import structs

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import FrameRejected, Rejected, TransportClosed, WiringError
from meshfold_core.logs import get_logger
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_core.schema import Schema
from meshfold_mesh.base.files import write_private
from meshfold_mesh.protocol.site_names import SPANS, mirror_of
from meshfold_mesh.protocol.traces import NEW_SPANS, NewSpansQuery, TracedSpan
from meshfold_mesh.rpc.voter_client import TRANSIENT
from meshfold_mesh.sites.link import SiteLink
from meshfold_mesh.sites.parts import LinkNode, LinkParts

__all__ = ("CrossingSpans",)

ROUTE: Final[Route[bytes]] = Route(SPANS, Schema.bytes()).with_options(retention="30d")
#: The seconds between collections, and the maximum pages that one collection fetches from a node.
COLLECT_S: Final = 10.0
PAGES_MAX: Final = 16
#: The maximum remote spans that are retained for `meshfold trace`.
KEPT_MAX: Final = 32_768
#: The maximum node runs whose collection offsets are remembered.
RUNS_MAX: Final = 4096
FILE: Final = "span-places.json"

_log = get_logger("meshfold.mesh")
_PLACES: Final = Codec("link.span_offsets", dict[str, int], "json")
_SPANS: Final = Codec("link.spans", list[TracedSpan])


class CrossingSpans:
    """Sends and receives spans while this node runs the links.

    :param links: a live mapping from site name to link
    """

    def __init__(self, parts: LinkParts, node: LinkNode, scope: Scope, links: Mapping[str, SiteLink]) -> None:
        self._parts = parts
        self._node = node
        self._scope = scope
        self._links = links
        self._running: Scope | None = None
        self._kept: deque[TracedSpan] = deque(maxlen=KEPT_MAX)
        self._path = parts.me.store.restart_state.folder / FILE
        #: by the incarnation of a node: how many of its spans were collected
        self._places: dict[str, int] = {}
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self._places = _PLACES.decode(self._path.read_bytes())
        self._is_reading = False

    async def follow(self, *, leads: bool) -> None:
        """Start or stop, depending on whether this node leads the links."""
        if leads and self._running is None:
            self._running = self._scope.child("running")
            self._running.every("spans", COLLECT_S, self._step, at_once=False, quiet=TRANSIENT)
        elif not leads and (running := self._running) is not None:
            self._running = None
            await running.close()
            self._is_reading = False

    async def _step(self) -> None:
        links = self._links.values()
        if self._running and not self._is_reading and any(SPANS.text in link.importers for link in links):
            handler = self._node.on(ROUTE.at_site("*"), name="spans")(self._take)
            self._running.defer(handler.close)
            self._is_reading = True
        if any(link.table.spans for link in links):
            await self._collect()

    async def _collect(self) -> None:
        for _ in range(PAGES_MAX):
            answers = (await self._node.admin.query_all(NEW_SPANS, NewSpansQuery(self._places))).answers
            places = {answer.run: answer.place for answer in answers.values() if answer.place}
            for name, answer in answers.items():
                if answer.missed:
                    _log.warning("%s has dropped %d spans before they were collected", name, answer.missed)
                if spans := [traced for traced in answer.spans if self._leaves(traced.span.route)]:
                    await self._node.publish(ROUTE, _SPANS.encode(spans))
            if places.items() <= self._places.items():
                return
            earlier = [item for item in self._places.items() if item[0] not in places]
            self._places = dict([*earlier, *places.items()][-RUNS_MAX:])
            await asyncio.to_thread(write_private, self._path, _PLACES.encode(self._places))

    def _leaves(self, route: str) -> bool:
        """Return whether a route's spans may be sent.

        All sites receive the same spans, so the route must be sent to every one of them.
        """
        address = Address.parse(route)
        links = (link for link in self._links.values() if link.table.spans)
        return address != SPANS and all(
            link.sends(address.text) or address.site == link.name for link in links
        )

    async def _take(self, event: Event[bytes]) -> None:
        site = event.site or ""
        try:
            sent = _SPANS.decode_untrusted(event.value)
            spans = [self._renamed(traced, site) for traced in sent]
        except (FrameRejected, WiringError) as error:
            raise Rejected(f"{site} has sent invalid spans: {error}") from None
        known = {(traced.span.service, traced.span.span_id) for traced in list(self._kept)[-len(spans) :]}
        self._kept.extend(
            traced for traced in spans if (traced.span.service, traced.span.span_id) not in known
        )
        if not await asyncio.to_thread(self._parts.diagnostics.recorder.export_foreign, spans):
            raise TransportClosed(
                "the trace collector did not accept the spans", address="", because="refused"
            )

    def _renamed(self, traced: TracedSpan, site: str) -> TracedSpan:
        span = traced.span
        address = Address.parse(span.route)
        link = self._links.get(site)
        is_ours = link is not None and address.site == link.our_name
        route = address.at_home.short if is_ours else mirror_of(address.at_home, site).text
        return structs.replace(
            traced, span=structs.replace(span, route=route, service=f"{span.service}@{site}")
        )

    def of_trace(self, trace_id: str) -> list[TracedSpan]:
        """Return the spans of a trace that have arrived from other sites."""
        return [traced for traced in self._kept if traced.trace_id == trace_id]
