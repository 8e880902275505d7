"""Detects that two sources of a node publish the same key on one route."""

from collections.abc import Iterable
from typing import Final

from meshfold_core.ports.connectors import Reading
from meshfold_mesh.connectors.source_origins import KEY_BYTES_MAX

__all__ = ("SourceKeys",)

#: The keys of a route that are compared. Later ones are ignored.
KEYS_MAX: Final = 65_536


class SourceKeys:
    """The keys that the sources of one route have read while there were several sources."""

    def __init__(self) -> None:
        self._sources: set[str] = set()
        #: by key: the source that had it first
        self._first: dict[str, str] = {}
        #: by source: a key that another source had first, and that source
        self.collisions: dict[str, tuple[str, str]] = {}

    def add(self, source: str) -> None:
        """Record that a source has started."""
        self._sources.add(source)

    def remove(self, source: str) -> None:
        """Record that a source has stopped. Collisions between the others show with their next readings."""
        self._sources.discard(source)
        self._first.clear()
        self.collisions.clear()

    def record(self, source: str, readings: Iterable[Reading]) -> None:
        """Compare the keys of readings with those of the other sources."""
        if len(self._sources) < 2:
            return
        for reading in readings:
            key = reading.key
            if reading.quality == "refused" or not isinstance(key, str) or len(key) > KEY_BYTES_MAX:
                continue
            first = self._first.get(key)
            if first is None and len(self._first) < KEYS_MAX:
                self._first[key] = source
            elif first is not None and first != source:
                self.collisions.setdefault(source, (key, first))
