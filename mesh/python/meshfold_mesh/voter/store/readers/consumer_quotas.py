"""Limits a member and its replicas to half of the JetStream consumers that other members leave free.

Every voter creates consumers, and the server removes unused ones without notice. A voter therefore counts the
consumers that it creates, and reads the server's list occasionally and before it rejects a node.
"""

import asyncio
import contextlib
from typing import Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_mesh.member.budgets import Budgets
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.limits import READERS
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog
from meshfold_mesh.voter.store.jetstream.stream import StoreStream
from meshfold_mesh.voter.store.monitor.streams import StoreStreams
from meshfold_security import Identity

__all__ = ("ConsumerQuotas",)

#: The list is read after this many new consumers, and before a rejection at most once per this many seconds.
LIST_AFTER: Final = 256
LIST_S: Final = 1.0


class ConsumerQuotas:
    """The consumers of each node, as far as this voter knows them."""

    def __init__(
        self, catalog: StoreCatalog, streams: StoreStreams, directory: Directory, budgets: Budgets
    ) -> None:
        self._directory = directory
        self._catalog = catalog
        self._streams = streams
        self._names: set[str] = set()
        self._budgets = budgets
        self._budget = budgets.create(READERS)
        self._admitted = 0
        self._listed_at = -LIST_S
        self._lock = asyncio.Lock()

    async def admit(self, reader: Identity, inbox: str) -> None:
        """Count a consumer that is about to be created.

        :raises WouldBlock: if the node is at its quota
        """
        name = StoreStream.consumer_name(reader.tag, inbox)
        if self._is_list_due(reader):
            async with self._lock:
                if self._is_list_due(reader):
                    await self._list()
        if name in self._names:
            return
        self._budget.charge(reader.name)
        self._names.add(name)
        self._admitted += 1

    def _is_list_due(self, reader: Identity) -> bool:
        is_old = asyncio.get_running_loop().time() - self._listed_at >= LIST_S
        return self._admitted >= LIST_AFTER or (is_old and not self._budget.has_room(reader.name))

    async def _list(self) -> None:
        # A cluster with an offline server may be unable to list them. The current count then applies.
        with contextlib.suppress(MeshfoldError):
            heads = self._catalog.heads()
            listed = await all_of(
                self._streams.named(own.alias).stream.consumers(own.stream) for own in heads
            )
            self._names = set[str]().union(*listed)
            tags = filter(None, map(StoreStream.reader_of, self._names))
            self._budget = self._budgets.create(READERS)
            for tag in tags:
                self._budget.add(self._directory.name_of(tag))
        self._admitted = 0
        self._listed_at = asyncio.get_running_loop().time()
