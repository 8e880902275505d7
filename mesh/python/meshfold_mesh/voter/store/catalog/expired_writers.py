"""Lists the writers of a route whose entries have all expired, so that a reader still learns of them.

The voters of a mirror know them from the route statements of its site, which name the silent writers.
"""

import heapq
from typing import Final

from msgspec.structs import replace

from meshfold_core.model.address import Address
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.protocol.route_statements import PRODUCERS_MAX, WRITERS_MAX, LastEvents
from meshfold_mesh.protocol.site_names import is_mirror
from meshfold_mesh.protocol.store import EXPIRED_WRITERS_MAX, ExpiredWriter, StreamOffset
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.catalog.usage import RouteUsage
from meshfold_security import Identity
from meshfold_security.stamps import Stamp

__all__ = ("ExpiredWriters", "record_offline_writers")

#: A statement names a writer that has stored nothing for this long if it is offline, and otherwise for that
#: long. A quiet writer reports every three minutes, unless it uses `node.bridge.append`.
OFFLINE_NS: Final = 300 * 10**9
SILENT_NS: Final = 3600 * 10**9


def record_offline_writers(usage: RouteUsage, writers: list[LastEvents], hlc: Stamp, now_ns: int) -> bool:
    """Record the writers of a statement in the usage of its mirror. Return whether they have changed."""
    if hlc <= usage.mirror.offline_writers_hlc:
        return False
    named_ns = dict(usage.mirror.offline_writers)
    offline = [
        ExpiredWriter(last.writer, producer, StreamOffset(0, last.until_ns), last.offline_max_ns)
        for last in writers
        if last.offline_max_ns is not None
        for producer in last.producers
    ][:EXPIRED_WRITERS_MAX]
    usage.mirror.offline_writers_hlc = hlc
    usage.mirror.offline_writers = [(writer, named_ns.get(writer, now_ns)) for writer in offline]
    return offline != list(named_ns)


def _of_mirror(usage: RouteUsage) -> list[ExpiredWriter]:
    """Return the offline writers that were named before the oldest entry of a mirror was stored."""
    expired_seq = max(1, usage.expired.seq)
    return [
        # The clock of another site must not advance the time of storage of a reader.
        replace(writer, last=StreamOffset(expired_seq, min(writer.last.time_ns, named_ns)))
        for writer, named_ns in usage.mirror.offline_writers
        if usage.expired.stored_ns
        and (not usage.messages.spans or named_ns < usage.messages.spans[0].first_ns)
    ]


class ExpiredWriters:
    """Reads this voter's records."""

    def __init__(self, trust: MeshTrust, catalog: StoreCatalog) -> None:
        self._trust = trust
        self._catalog = catalog

    def of(self, address: str, usage: RouteUsage) -> list[ExpiredWriter]:
        """Return those that have stored an entry most recently."""
        if is_mirror(address):
            return _of_mirror(usage)
        expired = [
            (last.time_ns, tag)
            for tag, last in usage.writers.last_entries.items()
            # A node that has only declared the route leaves no gap.
            if tag not in usage.index.extents
            and (tag in usage.writers.events_ns or self._producers(address, tag) != [tag])
        ]
        writers: list[ExpiredWriter] = []
        for _, tag in heapq.nlargest(EXPIRED_WRITERS_MAX, expired):
            writer = self._catalog.writer(address, tag)
            # Any member of a producer group may continue its events.
            if writer is not None and self._catalog.groups(address, tag) is None:
                offline_max_ns = self._offline_max_ns(Identity.parse(writer.identity))
                producers = self._producers(address, tag)
                last = usage.writers.last_entries[tag]
                writers += (ExpiredWriter(tag, producer, last, offline_max_ns) for producer in producers)
        return writers[:EXPIRED_WRITERS_MAX]

    def last_events(self, address: str, usage: RouteUsage, now_ns: int) -> list[LastEvents]:
        """Return the newest events of a route that no later frame of their writer accounts for."""
        events: list[LastEvents] = []
        for tag, stored_ns in usage.writers.events_ns.items():
            is_appender = tag in usage.writers.appenders
            is_refillable = False
            for since_ns, until_ns, is_abandoned in usage.recorded.lost_times(tag):
                if is_appender or is_abandoned:
                    events.append(LastEvents(tag, [], until_ns, since_ns, is_appender=True))
                else:
                    is_refillable = True
            last_ns = (
                usage.writers.last_entries[tag].time_ns if tag in usage.writers.last_entries else stored_ns
            )
            if now_ns - last_ns >= (SILENT_NS if self._trust.directory.alive(tag) else OFFLINE_NS):
                events.append(LastEvents(tag, [], stored_ns, None, is_appender, is_refillable))
        newest = heapq.nlargest(WRITERS_MAX, events, key=lambda last: last.until_ns)
        return [self._with_producers(address, last) for last in newest]

    def _with_producers(self, address: str, last: LastEvents) -> LastEvents:
        writer = self._catalog.writer(address, last.writer)
        if writer is None or last.lost_since_ns is not None or self._catalog.groups(address, last.writer):
            return last
        return replace(
            last,
            producers=sorted(self._producers(address, last.writer))[:PRODUCERS_MAX],
            offline_max_ns=self._offline_max_ns(Identity.parse(writer.identity)),
        )

    def _producers(self, address: str, tag: bytes) -> list[bytes]:
        return self._catalog.task_producers.get((tag.hex(), Address.parse(address).tag)) or [tag]

    def _offline_max_ns(self, writer: Identity) -> int | None:
        directory = self._trust.directory
        if self._trust.is_retired(writer) or directory.alive(writer.tag):
            return None
        offline_max_ms = self._catalog.rules.current.offline_max_ms(writer.name)
        last = directory.last(writer.tag)
        is_expected = self._catalog.is_expected(writer.tag) if last is None else not last.closing
        return offline_max_ms * 10**6 if offline_max_ms or is_expected else None
