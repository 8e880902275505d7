"""`Committer`: writes what all durable bridges of a node have for the disk, in one transaction at a time.

For `effectively_once` a transaction has a cut of the graph: the positions of the readers, the state of the operators, and all output
up to there. A position can be in the middle of a batch.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, Protocol

from meshfold.core.concurrency.tasks import end_jobs
from meshfold.core.errors import MeshfoldError
from meshfold.mesh.durable.local_store import LocalStore
from meshfold.mesh.durable.operator_states import OperatorStates
from meshfold.mesh.durable.outbox import Outbox
from meshfold.mesh.durable.row_log import Row
from meshfold.mesh.runtime.runtime import Runtime

if TYPE_CHECKING:
    from meshfold.core.actors.spec import Note

__all__ = ("Committer", "Input", "Output")

#: Seconds before the next attempt, while keys are missing, an outbox is full or the disk fails.
RETRY_S: Final = 0.2
#: Events that readers deliver between two cuts.
UNCOMMITTED_EVENTS_MAX: Final = 32_768
STATE_KEY: Final = "operators"
PROBLEM: Final = "durable file"


class Output(Protocol):
    """A shared route."""

    outbox: Outbox
    #: whether its rows are written only as part of a cut
    in_cut: bool
    #: rows that are not on the disk yet
    staged: list[Row]

    @property
    def pending(self) -> int:
        """The number of events that wait to be sealed."""
        ...

    def stage(self, events: int, writing: int = 0) -> bool:
        """Seal so many waiting events into `staged`. Return False if that is not possible now.

        :param writing: the staged rows that are being written
        """
        ...


class Input(Protocol):
    """A named reader with the contract `effectively_once`."""

    @property
    def busy(self) -> bool:
        """Whether its position is ahead of the graph, or of what its observers have finished."""
        ...

    def notes(self) -> dict[str, bytes]:
        """Its position, to be written."""
        ...

    def committed(self, notes: dict[str, bytes]) -> None:
        """Note that a position is on the disk."""
        ...


class Committer:
    """The transactions of one node. Events that arrive during one fsync share the next."""

    def __init__(self, runtime: Runtime, store: LocalStore) -> None:
        self._runtime = runtime
        self.store = store
        self.outputs: list[Output] = []
        self.inputs: list[Input] = []
        self._wake = asyncio.Event()
        self._committing = asyncio.Lock()
        self._states = OperatorStates(runtime.graph)
        self._restored = False
        #: whether a bridge was closed between two cuts; only a restart returns to the last one
        self._torn = False
        self._last_notes: dict[str, bytes] = {}
        self._uncommitted = 0
        #: cleared while inputs must wait for a cut
        self.may_read = asyncio.Event()
        self.may_read.set()
        #: why the last transaction failed
        self.error: MeshfoldError | None = None
        self._job: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None

    def wake(self) -> None:
        """Commit soon."""
        self._job = self._job or self._runtime.loop.create_task(self._run())
        self._wake.set()

    def delivered(self, events: int) -> None:
        """Note that an input has delivered a batch."""
        self._uncommitted += events
        if self._uncommitted >= UNCOMMITTED_EVENTS_MAX:
            self.may_read.clear()
        self.wake()

    async def remove_input(self, one: Input) -> None:
        """Commit the last position of an input that has stopped."""
        self.delivered(1)
        await self.commit()
        self.inputs.remove(one)
        self._torn |= one.busy
        # Until a cut has it.
        self._last_notes |= one.notes()

    def unsaved_note(self, key: str) -> bytes | None:
        """Return the last position of an input that has stopped, if it still waits for a cut. None after a torn cut."""
        return None if self._torn else self._last_notes.get(key)

    def remove_output(self, one: Output, *, complete: bool) -> None:
        """Remove an output. `complete` says whether all its events are on the disk."""
        if one in self.outputs:
            self.outputs.remove(one)
        self._torn |= one.in_cut and self._restored and not complete

    async def restore(self) -> None:
        """Give the operators the state of the last cut, once.

        :raises WiringError: if a state does not fit its operator, or cannot be saved
        """
        async with self._committing:
            if not self._restored and (saved := await self.store.note(STATE_KEY)) is not None:
                self._dropped(self._states.load(saved), "install operators before reading their input")
            self._restored = True
            self._states.dump()

    async def attach(self, network: str, note: Note, *, restore: bool) -> None:
        """Make the actors of a network part of the cuts. See `OperatorStates.attach`."""
        await self.restore()
        self._dropped(
            self._states.attach(network, note, restore=restore), "its network no longer has it here"
        )

    async def detach(self, network: str) -> None:
        """Write a cut with the actors of a network, and keep their states in later cuts. It is repeated if it has to wait."""
        self._states.detach(network)
        self.delivered(1)
        await self.commit()

    def _dropped(self, names: list[str], why: str) -> None:
        for name in names:
            self._runtime.problems.report(f"operator {name}", f"the saved state of {name} was dropped: {why}")

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if not await self.commit():
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self._runtime.loop.call_later(RETRY_S, self._wake.set)
            if self.error is not None:
                await asyncio.sleep(RETRY_S)

    async def commit(self) -> bool:
        """Write one transaction. Return False if something has to wait."""
        async with self._committing:
            try:
                complete, self.error = await self._commit(), None
                self._runtime.problems.clear(PROBLEM)
            except MeshfoldError as error:
                complete, self.error = False, error
                self.may_read.clear()
                self._runtime.problems.report(PROBLEM, f"durable routes wait: {error}")
            if self._torn:
                what = "a bridge was closed with unfinished events, so effectively_once has stopped: restart the node"
                self._runtime.problems.report("durable cut", what)
            for output in self.outputs:
                output.outbox.notify()
            return complete

    async def _commit(self) -> bool:
        cut, inputs, events = (
            not self._torn and not any(one.busy for one in self.inputs),
            list(self.inputs),
            self._uncommitted,
        )
        notes: dict[str, bytes] = {}
        due: dict[Output, int] = {}
        if cut and self._restored and (events or any(one.in_cut for one in self.outputs)):
            # What other threads emit after this moment belongs to the next cut.
            notes[STATE_KEY] = self._states.dump(
                lambda: due.update((one, one.pending) for one in self.outputs)
            )
            notes |= self._last_notes
            for one in inputs:
                notes |= one.notes()
        waiting = [one for one in self.outputs if not one.stage(due.get(one, one.pending))]
        cut = cut and not any(one.in_cut for one in waiting)
        taken = {one: list(one.staged) for one in self.outputs if one.staged and (cut or not one.in_cut)}
        if not cut:
            self.may_read.clear()
        if not cut or not (events or any(one.in_cut for one in taken)):
            notes = {}
        if taken or notes:
            written = self.store.write([row for rows in taken.values() for row in rows], notes)
            # A backlog is sealed while the disk works.
            for output, rows in taken.items():
                if not output.in_cut and (backlog := output.pending):
                    output.stage(backlog, len(rows))
            await written
        for output, rows in taken.items():
            del output.staged[: len(rows)]
            output.outbox.written = rows[-1].number
        if notes:
            self._last_notes = {
                key: value for key, value in self._last_notes.items() if notes.get(key) != value
            }
            for one in inputs:
                one.committed(notes)
        if cut:
            self._uncommitted -= events
            self.may_read.set()
        return cut and not waiting

    async def close(self) -> None:
        """Stop, and close the file."""
        if self._job is not None:
            await end_jobs((self._job,))
        await self.store.close()
