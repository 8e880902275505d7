"""`TaskTokens`: what the fencing tokens on the outputs of consumers mean for the latest values.

Each task has an election of its own, and its journal has fenced its outputs already. So their tokens
exclude no writer of the route. They only order the outputs of one task, which its former nodes may store
again at any time.
"""

from __future__ import annotations

from msgspec.structs import replace

from meshfold_mesh.live.batch import Batch
from meshfold_mesh.store.position import SOURCES_MAX

__all__ = ("TaskTokens",)


class TaskTokens:
    """The highest token of each task that was heard lately."""

    def __init__(self) -> None:
        self._highest: dict[bytes, int] = {}

    def order(self, batch: Batch) -> Batch:
        """Return the output of a task without its token, and `late` if a later term came first.

        Other batches stay as they are.
        """
        if batch.producer == batch.sender:
            return batch
        highest = self._highest[batch.producer] = max(self._highest.pop(batch.producer, 0), batch.token)
        if len(self._highest) > SOURCES_MAX:
            del self._highest[next(iter(self._highest))]
        return replace(batch, token=0, late=batch.late or batch.token < highest)
