"""The ids of a source's most recent readings, for deduplication below the format level of corrections.

Each transaction saves only the ids that it added, as one chunk.
"""

import hashlib
from collections import deque
from collections.abc import Iterable
from typing import Final

from meshfold_core.record_codec import Codec
from meshfold_mesh.durable.disk.local_store import REMOVED

__all__ = ("RecentIds",)

DIGEST_BYTES: Final = 12
_CHUNK: Final = Codec("source.recent_ids", tuple[int, list[bytes]])


def _digest(key: str | None, reading_id: str | int) -> bytes:
    return hashlib.blake2s(ascii((key, reading_id)).encode(), digest_size=DIGEST_BYTES).digest()


class RecentIds:
    """Keeps at least the last `ids_max` ids.

    :param prefix: the prefix of its keys in the local store
    :param saved: the stored values with that prefix
    """

    def __init__(self, prefix: str, ids_max: int, saved: Iterable[bytes]) -> None:
        self._prefix = prefix
        self._ids_max = ids_max
        chunks = sorted(_CHUNK.decode(value) for value in saved)
        self._chunks = deque(chunks)
        self._known = {digest for _, digests in chunks for digest in digests}
        self._added: list[bytes] = []

    def __bool__(self) -> bool:
        return bool(self._known)

    def has(self, key: str | None, reading_id: str | int) -> bool:
        """Return whether it has an id of a key."""
        return _digest(key, reading_id) in self._known

    def clear(self) -> dict[str, bytes]:
        """Forget all ids, and return the store updates that remove them."""
        values = {f"{self._prefix}{number}": REMOVED for number, _ in self._chunks}
        self._chunks.clear()
        self._known.clear()
        return values

    def add(self, key: str | None, reading_id: str | int) -> bool:
        """Record an id of a key. Return whether it is new."""
        digest = _digest(key, reading_id)
        if digest in self._known:
            return False
        self._known.add(digest)
        self._added.append(digest)
        return True

    def take_values(self) -> dict[str, bytes]:
        """Return the store updates that save the new ids and remove the oldest."""
        if not self._added:
            return {}
        chunk = (self._chunks[-1][0] + 1 if self._chunks else 0), self._added
        self._added = []
        self._chunks.append(chunk)
        values = {f"{self._prefix}{chunk[0]}": _CHUNK.encode(chunk)}
        while len(self._known) - len(self._chunks[0][1]) >= self._ids_max:
            number, digests = self._chunks.popleft()
            self._known.difference_update(digests)
            values[f"{self._prefix}{number}"] = REMOVED
        return values
