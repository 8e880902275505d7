"""Tells the voters which format level each linked site can read.

A site is asked only until it can read this release's newest level and this mesh has finished its upgrade. So
a link carries no such messages between upgrades.
"""

import asyncio
from typing import Final

from meshfold_core.errors import MeshfoldError
from meshfold_core.record_codec import NEWEST_LEVEL
from meshfold_mesh.protocol.call import NOTHING, Empty, Record
from meshfold_mesh.protocol.field_types import FormatLevel
from meshfold_mesh.protocol.upgrades import UPGRADE_SITE, UPGRADE_STATUS, ReportSiteLevel, UpgradeQuery
from meshfold_mesh.sites.exchange import SiteCall
from meshfold_mesh.sites.link import RETRY_S, SiteLink
from meshfold_mesh.sites.parts import LinkParts

__all__ = ("SiteLevels",)

#: The seconds between two requests to a site, which is also their timeout.
POLL_S: Final = 30.0
#: How long this site's level is cached, because hundreds of sites may ask for it.
CACHE_MS: Final = 5000


class _Readable(Record, frozen=True):
    level: FormatLevel


_LEVEL: Final = SiteCall("format_level", Empty, _Readable)


class SiteLevels:
    """Serves all links of a node."""

    def __init__(self, parts: LinkParts) -> None:
        self._parts = parts
        self._own: _Readable | None = None
        self._expires_ms = 0

    def serve(self, link: SiteLink) -> None:
        """Exchange the levels over a link while it runs."""
        link.exchange.serve(_LEVEL, self._announce)
        link.scope.spawn("asking for the format level", self._poll(link))

    async def _announce(self, request: Empty, left_s: float) -> _Readable:
        """Return the level that all members can read, because frames cross a link unchanged."""
        now_ms = self._parts.me.clock.mono_ms()
        if self._own is None or now_ms >= self._expires_ms:
            status = await self._parts.voter_client.ask(UPGRADE_STATUS, UpgradeQuery(NEWEST_LEVEL))
            self._own = _Readable(max(status.level, status.readable))
            self._expires_ms = now_ms + CACHE_MS
        return self._own

    async def _poll(self, link: SiteLink) -> None:
        while link.their_level is None or link.format_level < NEWEST_LEVEL:
            if not link.end.present:
                await asyncio.sleep(RETRY_S)
                continue
            try:
                readable = await link.exchange.ask(_LEVEL, NOTHING, POLL_S)
                await self._parts.voter_client.ask(UPGRADE_SITE, ReportSiteLevel(link.name, readable.level))
                link.their_level = readable.level
                link.set_problem("format level")
            except MeshfoldError as error:
                link.set_problem("format level", "" if error.retryable else str(error))
            await asyncio.sleep(POLL_S)
