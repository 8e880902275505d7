"""`Downtimes`: the outages of whole sources on one route.

They belong to the outbox, because its clock reports continue after a crash, even if the source never runs
again.
"""

from typing import Final

from meshfold_core.record_codec import NEWEST_LEVEL, VersionedCodec
from meshfold_mesh.durable.disk.committer import Committer
from meshfold_mesh.durable.writing.outage import Outage

__all__ = ("Downtimes",)

#: How far the time of a device may be ahead. A source rejects later readings.
AHEAD_NS: Final = 60 * 10**9
#: Beyond so many sources, the oldest is forgotten. A node has fewer at a time.
SOURCES_MAX: Final = 2048

_DOWNTIMES: Final = VersionedCodec("outbox.downtimes", dict[int, Outage | None], since=4)


class Downtimes:
    """Call `load` first."""

    def __init__(self, committer: Committer, outbox: str) -> None:
        self._committer = committer
        self._key = f"downtimes/{outbox}"
        #: by source: its open outage, or None while it measures and cannot replay
        self._sources: dict[int, Outage | None] = {}
        self._unreported: list[Outage] = []
        self._has_changed = False

    async def load(self) -> None:
        """Load the state of the last run. It raises the errors of `LocalStore`."""
        value = await self._committer.store.get(self._key)
        self._sources = _DOWNTIMES.decode(value) if value else {}

    def of(self, source: int) -> Outage | None:
        """Return the open outage of a source."""
        return self._sources.get(source)

    @property
    def measuring(self) -> list[int]:
        """The sources whose stop is an outage."""
        return [source for source, outage in self._sources.items() if outage is None]

    def begin(self, source: int, since_ns: int, *, is_exact: bool) -> None:
        """Begin an outage, unless the source has one.

        :param is_exact: whether the time is from the same clock as those of its readings
        """
        if self.of(source) is None:
            outage = Outage(source, "writer", None, since_ns, since_ns + (0 if is_exact else AHEAD_NS))
            self._set(source, outage)
            self._unreported.append(outage)

    def end(self, source: int, first_ns: int, last_ns: int, *, replays: bool) -> None:
        """Record that a source measures. The times are those of `Outage.ended_by`."""
        if (outage := self.of(source)) is not None:
            self._unreported.append(outage.ended_by(first_ns, last_ns))
        if not replays:
            self._set(source, None)
        elif source in self._sources:
            del self._sources[source]
            self._has_changed = True

    def _set(self, source: int, outage: Outage | None) -> None:
        self._sources.pop(source, None)
        self._sources[source] = outage
        if len(self._sources) > SOURCES_MAX:
            del self._sources[next(iter(self._sources))]
        self._has_changed = True

    def take(self) -> list[Outage]:
        """Return what the caller must report, and save the state with the next transaction."""
        if self._has_changed:
            self._has_changed = False
            self._committer.write((), {self._key: _DOWNTIMES.encode(self._sources, NEWEST_LEVEL)})
        outages, self._unreported = self._unreported, []
        return outages
