"""The verified summaries that a node keeps between queries, so that each query loads only newer ones."""

from dataclasses import dataclass
from typing import Any, Final

from meshfold_core.model.route import Route
from meshfold_mesh.durable.ranges import SeqRange
from meshfold_mesh.durable.summary import BlockSummary

__all__ = ("INDEX_BYTES_MAX", "Block", "KnownSummaries")

#: The encoded summaries that one query holds, and that a node keeps of all routes together.
INDEX_BYTES_MAX: Final = 32 * 1024 * 1024


@dataclass(slots=True, eq=False)
class Block:
    """A verified summary."""

    route: Route[Any]
    writer: bytes
    summary: BlockSummary
    #: the position of the summary itself, and when it was stored by the broker's clock
    seq: int
    stored_ns: int
    size_bytes: int = 0

    @property
    def range(self) -> SeqRange:
        """The numbers of its entries."""
        return self.summary.first_seq, self.summary.last_seq


class KnownSummaries:
    """The blocks of the routes queried last. A change of the policy or a key discards them."""

    def __init__(self) -> None:
        self._revision: object = None
        #: by address, least recently used first: the generation, the blocks in stored order, and their size
        self._routes: dict[str, tuple[str, list[Block], int]] = {}
        self._size_bytes = 0

    def get(self, address: str, generation: str, revision: object) -> list[Block]:
        """Return the blocks of a route, or of all its matches.

        :param revision: see `StoredFrameOpener.revision`
        """
        if revision != self._revision:
            self._revision = revision
            self._routes.clear()
            self._size_bytes = 0
        known = self._routes.get(address)
        return known[1] if known is not None and known[0] == generation else []

    def put(self, address: str, generation: str, revision: object, blocks: list[Block]) -> None:
        """Replace the blocks of a route, given the arguments of the `get` that preceded their loading."""
        self._forget(address)
        if revision != self._revision or not blocks:
            return
        size_bytes = sum(block.size_bytes for block in blocks)
        self._routes[address] = generation, blocks, size_bytes
        self._size_bytes += size_bytes
        while self._size_bytes > INDEX_BYTES_MAX:
            self._forget(next(iter(self._routes)))

    def _forget(self, address: str) -> None:
        if (known := self._routes.pop(address, None)) is not None:
            self._size_bytes -= known[2]
