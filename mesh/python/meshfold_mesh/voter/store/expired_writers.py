"""Lists the writers of a route whose entries have all expired, so that a reader still learns of them."""

from __future__ import annotations

import heapq

from meshfold_core.model.address import Address
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.store import EXPIRED_WRITERS_MAX, ExpiredWriter
from meshfold_mesh.voter.store.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.usage import RouteUsage
from meshfold_security import Identity

__all__ = ("ExpiredWriters",)


class ExpiredWriters:
    """Reads this voter's records."""

    def __init__(self, trust: MeshTrust, catalog: StoreCatalog) -> None:
        self._trust = trust
        self._catalog = catalog

    def of(self, address: str, usage: RouteUsage) -> list[ExpiredWriter]:
        """Return those that have stored an entry most recently. A mirror's writer is only its link."""
        expired = [
            (last.time_ns, tag) for tag, last in usage.last_entries.items() if tag not in usage.extents
        ]
        if not expired or (parsed := Address.parse(address)).site is not None:
            return []
        writers: list[ExpiredWriter] = []
        for _, tag in heapq.nlargest(EXPIRED_WRITERS_MAX, expired):
            writer = self._catalog.writer(address, tag)
            # Any member of a producer group may continue its events.
            if writer is not None and self._catalog.groups(address, tag) is None:
                offline_max_ns = self._offline_max_ns(Identity.parse(writer.identity))
                producers = self._catalog.task_producers.get((tag.hex(), parsed.tag)) or [tag]
                last = usage.last_entries[tag]
                writers += (ExpiredWriter(tag, producer, last, offline_max_ns) for producer in producers)
        return writers[:EXPIRED_WRITERS_MAX]

    def _offline_max_ns(self, writer: Identity) -> int | None:
        directory = self._trust.directory
        if self._trust.is_retired(writer) or directory.alive(writer.tag):
            return None
        offline_max_ms = self._catalog.rules.current.offline_max_ms(writer.name)
        last = directory.last(writer.tag)
        is_expected = self._catalog.is_expected(writer.tag) if last is None else not last.closing
        return offline_max_ms * 10**6 if offline_max_ms or is_expected else None
