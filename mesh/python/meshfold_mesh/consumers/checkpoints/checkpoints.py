"""`Checkpoints`: where a task saves its offset, state, dead letters and outputs:
on the disk (`disk.py`) or at the broker.

Invariants
- A checkpoint is stored completely or not at all.
- Its outputs leave only after it is stored, and each of them does.
"""

from __future__ import annotations

import asyncio
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable

from meshfold_mesh.consumers.checkpoints.records import ChangelogState, OutputBatch, SavedParts
from meshfold_mesh.log import Origin

__all__ = ("Checkpoints",)


class Checkpoints(ABC):
    """The checkpoints of one task, for the node that runs it."""

    #: whether they are on this node's disk, so that the task must work without a broker
    is_local: bool
    #: the name from which the producer id of the outputs is derived
    origin_name: bytes
    #: whether the numbers of earlier outputs may have been used twice,
    #: so that the outputs need a new incarnation
    needs_new_incarnation = False
    #: the checkpoints that the broker has lost for good since the last run
    lost = 0
    #: the number of the fencing token of the run; 0 without failover
    token = 0
    #: the guard of the outputs, such as their fencing token
    guard = ""
    #: the limit for a checkpoint with its outputs; None if there is none
    limit_bytes: int | None = None

    @property
    @abstractmethod
    def state(self) -> ChangelogState:
        """The last checkpoint."""

    @property
    def last_sent(self) -> int:
        """The number of the last checkpoint whose write has begun.

        It may have been stored, even if `commit` has not returned.
        """
        return self.state.number

    @property
    def is_valid(self) -> bool:
        """Whether this node may still run the task."""
        return True

    @property
    def events_max(self) -> int:
        """How many input events the next checkpoint may have."""
        return sys.maxsize

    @abstractmethod
    def input_bytes_max(self, committed_bytes: int) -> float:
        """Return how many bytes of inputs the next checkpoint may have,
        after those that this run has committed.
        """

    @abstractmethod
    def wants_snapshot(self, parts: SavedParts | None = None) -> bool:
        """Return whether the next checkpoint should have no increments.

        :param parts: those that were captured with increments.
            If they are too many, the caller captures them again
        """

    @abstractmethod
    async def commit(
        self, parts: SavedParts, outputs: list[OutputBatch], origin: Origin, events: int
    ) -> None:
        """Store a checkpoint. When this returns, every later run finds it.

        :param parts: all parts of the state. Only those that have changed are written
        :param events: the input events since the last checkpoint
        :raises TooLarge: if it exceeds a limit; nothing was stored
        :raises Fenced, NotLeader: if another node has taken over, or the lease has ended
        :raises StoreUnavailable, StoreDamaged: if it cannot be stored. It may be stored anyway
        """

    @abstractmethod
    async def send(self, outputs: list[OutputBatch], origin: Origin) -> None:
        """Release the outputs of a stored checkpoint.

        Readers drop those that they already have. Raises as `commit`.
        """

    async def maintain(self, request_checkpoint: Callable[[], object]) -> None:
        """Do the background work of one run. Return if the task has to be restored."""
        await asyncio.Event().wait()
