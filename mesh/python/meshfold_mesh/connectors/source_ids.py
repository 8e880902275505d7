"""`SourceIds`: identifies the readings of one source that have ids, for the `ReadingWriter` of its route.

Below the format level of corrections, `RecentIds` drops every reading whose id it has. From that level on,
the ids that it has saved only show which readings may be stored without theirs, until newer ones have
displaced them.
"""

import contextlib
from collections.abc import Iterable, Sequence
from typing import cast

from meshfold_core.errors import MeshfoldError
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.ports.connectors import Reading
from meshfold_mesh.connectors.options import SourceOptions
from meshfold_mesh.connectors.recent_ids import RecentIds
from meshfold_mesh.durable.reading_table import IdScope, ReadingId
from meshfold_mesh.durable.reading_writer import ReadingWriter
from meshfold_native import value_digest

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
        self._scope: IdScope = options.id_scope
        #: for the valid readings of this turn, by their object ids
        self._identified: dict[int, ReadingId] = {}
        #: the same for those that are certainly first versions and have valid times, as `ReadingId.encoded`
        self.new: dict[int, bytes] = {}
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
        self.new = {}
        if not self._has_versions:
            return
        self._scope = "value" if is_stamped and options.id_scope == "time" else options.id_scope
        if self._find_all_new(readings, now_ns):
            return
        earlier: list[ReadingId] = []
        for reading in readings:
            if reading.id is not None and reading.quality == "good":
                # The source rejects an invalid reading afterwards.
                with contextlib.suppress(MeshfoldError, ValueError, TypeError, OverflowError):
                    own = identified[id(reading)] = self._identify(
                        reading, options.checked_time(reading.time, now_ns)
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

    def _find_all_new(self, readings: Sequence[Reading], now_ns: int) -> bool:
        """Fill `new` in the usual case, in which all readings are valid and new. Return whether they are."""
        options = self._options
        encoded = (
            None
            if self._earlier
            else self._writer.table.rows.new_readings(options.route, list(readings), self._scope)
        )
        if encoded is None:
            return False
        if times := [cast("int", reading.time) for reading in readings if reading.time is not None]:
            try:
                options.checked_time(max(times), now_ns)
                if (options.checked_time(min(times), now_ns) or 0) < self._writer.unknown_until_ns:
                    return False
            except MeshfoldError:
                return False
        self.new = dict(zip(map(id, readings), encoded, strict=True))
        return True

    @property
    def has_any(self) -> bool:
        """Whether a reading of this turn has a `ReadingId`."""
        return bool(self.new or self._identified)

    def encoded(self, reading: Reading) -> bytes:
        """Return `ReadingId.encoded` for a reading that can become an event, and otherwise nothing."""
        return self.new.get(id(reading)) or (b"" if (own := self.of(reading)) is None else own.encoded)

    def is_known(self, reading: Reading) -> bool:
        """Return whether the table has another version of a reading."""
        return (own := self.of(reading)) is not None and own.identity in self._writer.table

    def of(self, reading: Reading) -> ReadingId | None:
        """Return the id of a reading that can become an event."""
        if id(reading) in self.new:
            return self._identify(reading, cast("int | None", reading.time))
        return self._identified.get(id(reading))

    def _identify(self, reading: Reading, time_ns: int | None) -> ReadingId:
        assert reading.id is not None
        payload = self._options.route.encode_value(reading.value)
        return ReadingId.of(reading.id, None, reading.key, time_ns, payload, self._scope)

    def is_repeat(self, reading: Reading) -> bool:
        """Return whether a reading was read before. One that cannot become an event is recorded."""
        if reading.id is None:
            return False
        if not self._has_versions:
            return not self._earlier.add(reading.key, reading.id)
        if (own := self.of(reading)) is not None:
            return own.identity in self._repeats or self._writer.is_repeat(own)
        time = reading.time if self._options.id_scope == "time" else None
        identity = b"no event" + value_digest(
            ascii((reading.key, reading.id, time, reading.quality, reading.value)).encode()
        )
        if identity in self._writer.table:
            return True
        self._writer.table.put(identity, None)
        return self._earlier.has(reading.key, reading.id)

    def take_values(self) -> dict[str, bytes]:
        """Return the store updates for the transaction."""
        self._identified = {}
        self.new = {}
        values = self._writer.take_values() | self._earlier.take_values()
        return values | self._earlier.clear() if self._writer.table.is_full else values
