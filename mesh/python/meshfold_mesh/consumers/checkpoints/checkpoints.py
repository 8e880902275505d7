"""`Checkpoints`: the interface through which a task saves its offset, state, dead letters and outputs.

The implementations store checkpoints on disk (`disk.py`) or at the broker.

Invariants:
- A checkpoint is stored atomically.
- Every output of a checkpoint is sent, but only after the checkpoint has been stored.
"""

import asyncio
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable

from meshfold_core.operators.layers import Rewrite
from meshfold_mesh.consumers.checkpoints.changelog_state import ChangelogState
from meshfold_mesh.consumers.checkpoints.records import OutputBatch, SavedParts
from meshfold_mesh.consumers.checkpoints.round_schedule import RoundSchedule
from meshfold_mesh.durable import ProducerId

__all__ = ("Checkpoints",)


class Checkpoints(ABC):
    """The checkpoints of one task, for the node that runs it."""

    #: Whether the checkpoints are on this node's disk, in which case the task must work without a broker.
    is_local: bool
    #: the producer id of the outputs, without an incarnation, and the `producer` of their events
    producer_id: ProducerId
    producer: bytes
    #: Whether earlier sequence numbers of the outputs could be reused, in which case the outputs need a new
    #: incarnation.
    needs_new_incarnation = False
    #: Whether a retired node could have stored future sequence numbers of the outputs. Those that follow the
    #: last checkpoint then need a new incarnation.
    has_retired_runners = False
    #: Number of checkpoints that the broker has permanently lost since the last run.
    lost = 0
    #: the number of the fencing token of the run; 0 without failover
    token = 0
    #: the guard of the outputs, such as their fencing token
    guard = ""
    #: The size limit of the state, or None.
    limit_bytes: int | None = None
    rounds: RoundSchedule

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
        """The maximum number of input events in the next checkpoint."""
        return sys.maxsize

    @abstractmethod
    def input_bytes_max(self, committed_bytes: int) -> float:
        """Return the maximum input bytes in the next checkpoint, given the bytes that this run has
        committed.
        """

    def next_rewrite(self) -> Rewrite:
        """Return what the next checkpoint rewrites besides its changes. Capture and commit it with that."""
        return self.rounds.next_rewrite(self.state)

    @abstractmethod
    async def commit(
        self,
        parts: SavedParts,
        outputs: list[OutputBatch],
        producer_id: ProducerId,
        events: int,
        rewrite: Rewrite,
    ) -> None:
        """Store a checkpoint. Once this returns, every later run will find it.

        :param parts: all parts of the state. Only the changed ones are written
        :param events: the number of input events since the last checkpoint
        :param rewrite: what the parts were captured with
        :raises TooLarge: if the checkpoint exceeds a limit; nothing was stored
        :raises Fenced, NotLeader: if another node has taken over, or the lease has expired
        :raises StoreUnavailable, StoreDamaged: if the write failed. The checkpoint may have been stored
            anyway
        """

    @abstractmethod
    async def send(self, outputs: list[OutputBatch], producer_id: ProducerId) -> None:
        """Release the outputs of a stored checkpoint.

        Readers drop those that they already have. It raises the errors of `commit`.
        """

    async def wait_until_stored(self) -> None:
        """Wait until the broker has the outputs that `send` has released.

        :raises MeshfoldError: if it rejects them
        """
        return

    def storage_check(self) -> Callable[[], bool]:
        """Return a function that tells whether the broker has the outputs of the present checkpoint."""
        return lambda: True

    async def maintain(self, request_checkpoint: Callable[[], object]) -> None:
        """Do the background work of one run. Return if the task has to be restored."""
        await asyncio.Event().wait()
