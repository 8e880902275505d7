"""The verified chunks of one route: in memory, in its store, or fetched from their source."""

import hashlib
import threading
from functools import partial

from meshfold_core.errors import PayloadDamaged, PayloadGone
from meshfold_core.payloads.cache import FetchCache
from meshfold_core.payloads.chunks import INDEX, ChunkIndex, Fetch
from meshfold_core.payloads.reference import Reference
from meshfold_core.payloads.store import PayloadStore

__all__ = ("ChunkCache",)


class ChunkCache:
    """Fetches each chunk once for all readers of a graph, and returns only chunks that match their hashes.

    Payloads are kept by producer and reference, so that no producer can replace the payload of another one.
    """

    def __init__(self, route: str, max_bytes: int, opens: int, store: PayloadStore | None) -> None:
        self._route = route
        self._store = store
        self._opens = threading.Semaphore(opens)
        self._counting = threading.Lock()
        self.memory = FetchCache(max_bytes)
        self.fetches = self.fetched_bytes = self.damaged = 0

    def verified(self, producer: bytes, reference: str, source: Fetch) -> Fetch:
        """Return a function that fetches like `source`, but through this cache."""
        return partial(self._get, producer, reference, source)

    def _get(self, producer: bytes, reference: str, source: Fetch, number: int) -> bytes:
        load = partial(self._load, producer, reference, source, number)
        return self.memory.get((producer, reference, number), load)

    def _load(self, producer: bytes, reference: str, source: Fetch, number: int) -> bytes:
        index = None
        if number != INDEX:
            index = ChunkIndex.parse(self._get(producer, reference, source, INDEX), self._route)
            if not 0 <= number < index.count:
                raise PayloadGone(f"{reference} has no chunk {number}", event="", route=self._route)
        stored = None if self._store is None else self._store.get(producer, reference, number)
        data = self._fetch(source, number) if stored is None else stored
        if not (self._is_index(reference, data) if index is None else index.matches(number, data)):
            with self._counting:
                self.damaged += 1
            part = "the index" if index is None else f"chunk {number}"
            raise PayloadDamaged(
                f"{part} of a payload of {self._route} does not match the published hash",
                fix="the source has changed: publish the payload again",
                route=self._route,
                digest=hashlib.sha256(data).digest(),
            )
        if self._store is not None and stored is None:
            if number != INDEX:
                self._store.put(producer, reference, number, data)
            elif self._store.fits(data):
                self._store.add(producer, reference, data)
        return data

    def _is_index(self, reference: str, data: bytes) -> bool:
        return Reference.parse(reference).root in ("", ChunkIndex.parse(data, self._route).root.hex())

    def _fetch(self, source: Fetch, number: int) -> bytes:
        with self._opens:
            data = source(number)
        if number != INDEX:
            with self._counting:
                self.fetches += 1
                self.fetched_bytes += len(data)
        return data
