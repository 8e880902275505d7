"""`LastValues`: the last value of each key of a source, by which a snapshot is recognized as a repeat.

Each transaction saves only the keys that it has changed, as one chunk. Once the chunks have twice as many
entries as there are keys, one chunk replaces them all.
"""

import hashlib
from collections.abc import Iterable
from typing import Any, Final

from meshfold_core.model.route import Route
from meshfold_core.record_codec import VersionedCodec
from meshfold_mesh.connectors.reading_run import ReadingRun
from meshfold_mesh.durable.disk.local_store import REMOVED

__all__ = ("LastValues",)

#: Further keys are not remembered.
KEYS_MAX: Final = 1_000_000
CHUNKS_MAX: Final = 256
DIGEST_BYTES: Final = 12
#: Its number, and the digest and the time of each key.
_CHUNK: Final = VersionedCodec(
    "source.last_values", tuple[int, list[tuple[str | None, tuple[bytes, int | None]]]], since=5
)


class LastValues:
    """The last values of one source.

    :param prefix: the prefix of its keys in the local store
    :param saved: the stored values with that prefix
    :param is_current: False if another node may have published since they were saved
    """

    def __init__(self, route: Route[Any], prefix: str, saved: Iterable[bytes], *, is_current: bool) -> None:
        self._encode = route.encode_value
        self._prefix = prefix
        chunks = dict(map(_CHUNK.decode, saved))
        self._numbers = sorted(chunks)
        self._last = dict(entry for number in self._numbers for entry in chunks[number] if is_current)
        #: the entries of the saved chunks. Outdated chunks count as too many
        self._entries = sum(map(len, chunks.values())) if is_current else 2 * KEYS_MAX
        self._changed: dict[str | None, tuple[bytes, int | None]] = {}

    def __contains__(self, key: str | None) -> bool:
        return key in self._last

    @property
    def is_full(self) -> bool:
        """Whether an unknown key may have had a value."""
        return len(self._last) >= KEYS_MAX

    def _digest(self, value: object) -> bytes:
        return hashlib.blake2s(self._encode(value), digest_size=DIGEST_BYTES).digest()

    def has(self, key: str | None, value: object, time_ns: int | None = None) -> bool:
        """Return whether this is the last value of a key, and has its time if one is given.

        It raises the errors of `Route.encode_value`.
        """
        last = self._last.get(key)
        return last is not None and time_ns in (None, last[1]) and last[0] == self._digest(value)

    def record(self, run: ReadingRun) -> None:
        """Record that readings have become events. History does not replace a current value."""
        newest = {
            reading.key: (reading.value, time_ns)
            for reading, time_ns in zip(run.readings, run.times, strict=True)
            if reading.kind != "history"
        }
        for key, (value, time_ns) in newest.items():
            if key in self._last or not self.is_full:
                self._last[key] = self._changed[key] = self._digest(value), time_ns

    def take_values(self, level: int) -> dict[str, bytes]:
        """Return the store updates that save the changes. Those wait for their format level."""
        if not self._changed or not (self._numbers or level >= _CHUNK.since):
            return {}
        entries, self._changed = self._changed, {}
        number = self._numbers[-1] + 1 if self._numbers else 0
        values: dict[str, bytes] = {}
        if self._entries >= 2 * len(self._last) or len(self._numbers) >= CHUNKS_MAX:
            values = {f"{self._prefix}{old}": REMOVED for old in self._numbers}
            entries = self._last
            self._numbers = []
            self._entries = 0
        self._numbers.append(number)
        self._entries += len(entries)
        values[f"{self._prefix}{number}"] = _CHUNK.encode((number, [*entries.items()]), _CHUNK.since)
        return values
