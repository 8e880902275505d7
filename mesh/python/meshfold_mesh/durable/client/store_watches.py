"""One `StoreWatch` for each stream that a node writes."""

from collections import defaultdict
from collections.abc import Callable

from meshfold_mesh.durable.client.store_watch import StoreWatch
from meshfold_mesh.protocol.stream_position import StreamPosition
from meshfold_mesh.protocol.streams import alias_of

__all__ = ("StoreWatches",)


class StoreWatches:
    """The watches by the alias of their stream."""

    def __init__(self, create: Callable[[], StoreWatch]) -> None:
        self._watches = defaultdict[str, StoreWatch](create)

    def declared(self, generation: str) -> None:
        """See `StoreWatch.declared`."""
        self._watches[alias_of(generation)].declared(generation)

    def learn(self, position: StreamPosition) -> None:
        """Record the position in a response."""
        self._watches[alias_of(position.generation)].position = position

    async def current(self, address: str, declared_in: str) -> StreamPosition:
        """See `StoreWatch.current`.

        :param declared_in: the generation of the route's last declaration; empty for the default stream
        """
        alias = alias_of(declared_in)
        known = await self._watches[alias].current(address)
        if alias_of(known.generation) != alias:
            # The route was purged and then assigned to another stream, so this does not apply to the others.
            self._watches.pop(alias, None)
        return known
