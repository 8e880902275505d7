"""Saves an offset as a part of a checkpoint.

The offset is large if a route has many producers, so only its changes are appended.
"""

from collections.abc import Mapping
from typing import Any, Final, TypeAlias

import msgspec

from meshfold_core.operators.state_changes import Increment
from meshfold_core.ports.invariants import register_invariants
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.records import SavedParts, framed, unframed
from meshfold_mesh.durable.offset import TABLES, ReaderOffset
from meshfold_mesh.durable.offset_table import TableVersion, changed_keys, version_of

__all__ = ("OFFSET_PART", "SavedOffset")

OFFSET_PART: Final = "offset"
#: A smaller offset is always written whole.
SMALL_BYTES: Final = 512


class _OffsetChange(msgspec.Struct, array_like=True):
    #: its tables have only the entries that have changed
    offset: ReaderOffset
    #: by table
    removed: dict[str, list[Any]] = {}


_Versions: TypeAlias = dict[str, TableVersion | None]
_CHANGE: Final = Codec("consumer.offset", _OffsetChange)


class SavedOffset:
    """The offset of one task.

    :param saved: the parts of the last checkpoint, with their increments
    """

    def __init__(self, saved: Mapping[str, bytes]) -> None:
        #: as of the last checkpoint; None if that has none. Do not modify it
        self.offset: ReaderOffset | None = None
        #: the bytes of the part when it was last written whole, and those that were appended
        self._whole_bytes = 0
        self._appended_bytes = 0
        for data in unframed(saved.get(OFFSET_PART, b"")):
            self._apply(bytes(data))
        self._captured: tuple[bool, bytes] = (False, b"")
        #: the versions of the tables that the last checkpoint and the last capture were taken from
        self._versions: _Versions = {}
        self._captured_versions: _Versions = {}
        register_invariants(self)

    def check_invariants(self) -> None:
        """Assert that the saved offset is valid."""
        if self.offset is not None:
            self.offset.check_invariants()
            assert self._whole_bytes, "changes were appended to nothing"

    def capture(self, offset: ReaderOffset | None, *, whole: bool) -> SavedParts:
        """Return its part of the next checkpoint. Call `committed` when that is stored.

        :param whole: return no increment
        """
        if offset is None:
            self._captured = True, b""
            return {}
        saved = self.offset
        is_small = self._whole_bytes < SMALL_BYTES
        self._captured_versions = (
            {} if is_small else {name: version_of(getattr(offset, name)) for name in TABLES}
        )
        if whole or saved is None or is_small or self._whole_bytes < self._appended_bytes:
            self._captured = True, _CHANGE.encode(_OffsetChange(offset))
            return {OFFSET_PART: framed(self._captured[1])}
        change = self._difference(saved, offset)
        data = b"" if change == _OffsetChange(_without_tables(saved)) else _CHANGE.encode(change)
        self._captured = False, data
        return {OFFSET_PART: Increment(data and framed(data), self._whole_bytes)}

    def _difference(self, before: ReaderOffset, after: ReaderOffset) -> _OffsetChange:
        change = _OffsetChange(_without_tables(after))
        for name in TABLES:
            old = getattr(before, name)
            new = getattr(after, name)
            keys = changed_keys(self._versions.get(name), self._captured_versions[name])
            for key in new | old if keys is None else keys:
                if key not in new:
                    if key in old:
                        change.removed.setdefault(name, []).append(key)
                elif old.get(key) != new[key]:
                    getattr(change.offset, name)[key] = new[key]
        return change

    @property
    def captured_bytes(self) -> int:
        """The size of the last capture."""
        return len(self._captured[1])

    @staticmethod
    def parts_of(offset: ReaderOffset | None) -> dict[str, bytes]:
        """Return the part of a checkpoint that has an offset, without increments."""
        return {} if offset is None else {OFFSET_PART: framed(_CHANGE.encode(_OffsetChange(offset)))}

    def committed(self) -> None:
        """Record that the last capture was stored."""
        is_whole, data = self._captured
        self._versions = self._captured_versions
        if is_whole:
            self.offset = None
        if data:
            self._apply(data)

    def _apply(self, data: bytes) -> None:
        change = _CHANGE.decode(data)
        if self.offset is None:
            self.offset = change.offset
            self._whole_bytes = len(data)
            self._appended_bytes = 0
            return
        self._appended_bytes += len(data)
        self.offset.track_changes()
        for name in TABLES:
            table = getattr(self.offset, name)
            changed = getattr(change.offset, name)
            for key in change.removed.get(name, ()):
                table.pop(key, None)
            # The most recently seen entries are at the end.
            table.put_last(changed)
            setattr(change.offset, name, table)
        self.offset = change.offset


def _without_tables(offset: ReaderOffset) -> ReaderOffset:
    return msgspec.structs.replace(offset, **{name: {} for name in TABLES})
