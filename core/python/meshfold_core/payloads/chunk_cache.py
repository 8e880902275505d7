"""The verified chunks of one route: in memory, in its store, or fetched from their source."""

from __future__ import annotations

import hashlib
import threading
from functools import partial
from typing import TYPE_CHECKING

from meshfold_core.errors import PayloadDamaged, PayloadGone
from meshfold_core.payloads.cache import FetchCache
from meshfold_core.payloads.chunks import INDEX, ChunkIndex, Fetch
from meshfold_core.payloads.reference import Reference

if TYPE_CHECKING:
    from meshfold_core.stores.keyspace import Keyspace

__all__ = ("ChunkCache",)


class ChunkCache:
    """Fetches each chunk once for all readers of a graph, and returns only chunks that match their hashes.

    Payloads are kept by producer and reference, so that no producer can replace the payload of another one.
    """

    def __init__(self, route: str, max_bytes: int, opens: int, store: Keyspace | None) -> None:
        self._route = route
        self._store = store
        self._opens = threading.Semaphore(opens)
        self._counting = threading.Lock()
        self.memory = FetchCache(max_bytes)
        self.fetches = self.fetched_bytes = self.damaged = 0

    def verified(self, producer: bytes, reference: str, source: Fetch) -> Fetch:
        """Return a function that fetches like `source`, but through this cache."""
        return partial(self._get, producer, reference, source)

    def stores(self, producer: bytes, reference: str) -> bool:
        """Return whether the store has the index of a payload."""
        return self._store is not None and self._store.get(("chunk", producer, reference, INDEX)) is not None

    def evict(self, producer: bytes, reference: str) -> None:
        """Remove a payload from the store."""
        self.memory.evict((producer, reference, INDEX))
        if self._store is not None:
            for key in list(self._store.keys("chunk", producer, reference)):
                self._store.delete(key)

    def _get(self, producer: bytes, reference: str, source: Fetch, number: int) -> bytes:
        load = partial(self._load, producer, reference, source, number)
        return self.memory.get((producer, reference, number), load)

    def _load(self, producer: bytes, reference: str, source: Fetch, number: int) -> bytes:
        index = None
        if number != INDEX:
            index = ChunkIndex.parse(self._get(producer, reference, source, INDEX), self._route)
            if not 0 <= number < index.count:
                raise PayloadGone(f"{reference} has no chunk {number}", event="", route=self._route)
        key = ("chunk", producer, reference, number)
        stored = None if self._store is None else self._store.get(key)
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
            self._store.put(key, data)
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
