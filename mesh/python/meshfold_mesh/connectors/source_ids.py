"""`SourceIds`: identifies the readings of one source that have ids, for the `ReadingWriter` of its route.

Below the format level of corrections, `RecentIds` drops every reading whose id it has. From that level on,
the ids that it has saved only show which readings may be stored without theirs, until newer ones have
displaced them.
"""

import contextlib
from collections.abc import Iterable, Sequence

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.ports.connectors import Reading
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.recent_ids import RecentIds
from meshfold_mesh.durable.reading_table import IdScope, ReadingId, value_digest
from meshfold_mesh.durable.reading_writer import ReadingWriter

__all__ = ("SourceIds",)


class SourceIds:
    """Use it during a turn of the writer.

    :param prefix: see `RecentIds`, as for `saved`
    """

    def __init__(
        self, options: SourceOptions, writer: ReadingWriter, prefix: str, saved: Iterable[bytes]
    ) -> None:
        self._options = options
        self._writer = writer
        self._earlier = RecentIds(prefix, options.ids_max, saved)
        self._has_versions = False
        #: for the valid readings of this turn, by their object ids
        self._identified: dict[int, ReadingId] = {}
        #: the identities of those that only `RecentIds` can recognize
        self._repeats: set[bytes] = set()

    async def prepare(
        self, readings: Sequence[Reading], now_ns: int, level: int, *, is_stamped: bool
    ) -> None:
        """Identify the readings of a transaction, and search the store for those that the table may lack."""
        options = self._options
        writer = self._writer
        self._has_versions = level >= CORRECTIONS_LEVEL
        identified = self._identified = {}
        self._repeats = set()
        if not self._has_versions:
            return
        scope: IdScope = "value" if is_stamped and options.id_scope == "time" else options.id_scope
        earlier: list[ReadingId] = []
        for reading in readings:
            if reading.id is not None and reading.quality == "good":
                # The source rejects an invalid reading afterwards.
                with contextlib.suppress(MeshfoldError, ValueError, TypeError, OverflowError):
                    time_ns = options.checked_time(reading.time, now_ns)
                    payload = options.route.encode_value(reading.value)
                    own = identified[id(reading)] = ReadingId.of(
                        reading.id, None, reading.key, time_ns, payload, scope
                    )
                    if (
                        self._earlier
                        and own.identity not in writer.table
                        and self._earlier.has(reading.key, reading.id)
                    ):
                        earlier.append(own)
        if identified:
            unmarked = {own.identity for own in earlier}
            await writer.search([*writer.missing(identified.values()), *earlier], unmarked=unmarked)
            is_searched = options.route.has_history
            self._repeats = {
                own.identity
                for own in earlier
                if not is_searched or own.scope != "time" or own.identity in writer.unchecked
            }

    def of(self, reading: Reading) -> ReadingId | None:
        """Return the id of a reading that can become an event."""
        return self._identified.get(id(reading))

    def is_repeat(self, reading: Reading) -> bool:
        """Return whether a reading was read before. One that cannot become an event is recorded."""
        if reading.id is None:
            return False
        if not self._has_versions:
            return not self._earlier.add(reading.key, reading.id)
        if (own := self.of(reading)) is not None:
            return own.identity in self._repeats or self._writer.is_repeat(own)
        time = reading.time if self._options.id_scope == "time" else None
        identity = b"!" + value_digest(
            ascii((reading.key, reading.id, time, reading.quality, reading.value)).encode()
        )
        if identity in self._writer.table:
            return True
        self._writer.table.put(identity, None)
        return self._earlier.has(reading.key, reading.id)

    def take_values(self) -> dict[str, bytes]:
        """Return the store updates for the transaction."""
        self._identified = {}
        values = self._writer.take_values() | self._earlier.take_values()
        return values | self._earlier.clear() if self._writer.table.is_full else values
