"""`Committer`: writes what all durable bridges of a node have for the disk, in one transaction at a time.

For `effectively_once` a transaction has a cut of the graph: the positions of the readers, the state of the operators, and all output
up to there. A position can be in the middle of a batch. A cut is written when the observers have returned for all results before it,
and the results on other durable routes are in the same transaction or an earlier one.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from meshfold.core import Graph
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import MeshfoldError
from meshfold.core.model.problems import Problems
from meshfold.mesh.base.clocks import HybridClock
from meshfold.mesh.store.cut_observers import CutObservers
from meshfold.mesh.store.cut_state import CutState
from meshfold.mesh.store.downstream import poll_until
from meshfold.mesh.store.local_store import LocalStore
from meshfold.mesh.store.outbox import Outbox
from meshfold.mesh.store.row_log import Row

if TYPE_CHECKING:
    from meshfold.core.actors.spec import Note

__all__ = ("Committer", "Input", "SharedOutput")

#: Seconds before the next attempt, while keys are missing, an outbox is full or the disk fails.
RETRY_S: Final = 0.2
#: Seconds between two looks at the observers, to report those that fail or hang between cuts.
LOOK_S: Final = 1.0
#: Seconds that the last cut waits for its observers when the node closes.
CLOSE_S: Final = 1.0
#: Events that readers deliver between two cuts.
UNCOMMITTED_EVENTS_MAX: Final = 32_768
PROBLEM: Final = "durable file"


class SharedOutput(Protocol):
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

    def hurry(self) -> int:
        """Let `stage` take the events that linger. Return the number of the last one that was published."""
        ...

    def has_staged(self, seq: int) -> bool:
        """Return whether no event up to a number waits to be sealed."""
        ...

    async def wait_until_written(self) -> None:
        """Return when all events that were published before the call are on the disk, or the route is closed."""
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


class _Cut(NamedTuple):
    """A cut that is not written yet, with the inputs whose positions it has and the events that they delivered for it."""

    notes: dict[str, bytes]
    rows: dict[SharedOutput, list[Row]]
    inputs: list[Input]
    events: int
    #: the last event of each output that needs no cut, when the observers had returned. None until they have
    results: dict[SharedOutput, int] | None = None

    def has_its_results(self) -> bool:
        return all(output.has_staged(seq) for output, seq in (self.results or {}).items())


class Committer:
    """The transactions of one node. Events that arrive during one fsync share the next."""

    def __init__(
        self, graph: Graph, clock: HybridClock, problems: Problems, scope: Scope, store: LocalStore
    ) -> None:
        self._problems = problems
        self.store = store
        self.outputs: list[SharedOutput] = []
        self.inputs: list[Input] = []
        self.observers = CutObservers(graph, clock, problems)
        #: The cut that waits for its observers or its results. It is kept, because a new one might have to wait again.
        self._waiting_cut: _Cut | None = None
        self._cut_waits = asyncio.Event()
        self._wake = asyncio.Event()
        self._committing = asyncio.Lock()
        self.state = CutState(graph, store)
        #: whether a bridge was closed between two cuts; only a restart returns to the last one
        self._torn = False
        self._last_notes: dict[str, bytes] = {}
        self._uncommitted = 0
        #: cleared while inputs must wait for a cut
        self.may_read = asyncio.Event()
        self.may_read.set()
        #: whether an exception or a cancellation ends the node, perhaps in the body of a loop over a stream
        self.is_interrupted = False
        #: why the last transaction failed
        self.error: MeshfoldError | None = None
        self._timer: asyncio.TimerHandle | None = None
        scope.defer(store.close)
        self._scope = scope.child("transactions")
        self._scope.spawn_threadsafe("committing", self._run)
        scope.defer(self._commit_waiting_cut)

    def wake(self) -> None:
        """Commit soon."""
        self._wake.set()

    async def wait_for_outputs(self) -> None:
        """Return when all events that this node has published on durable routes before the call are on its disk."""
        for output in [output for output in self.outputs if output.pending or output.staged]:
            await output.wait_until_written()

    def delivered(self, events: int) -> None:
        """Note that an input has delivered a batch."""
        self._uncommitted += events
        if self._uncommitted >= UNCOMMITTED_EVENTS_MAX:
            self.may_read.clear()
        self.wake()

    async def remove_input(self, reader: Input) -> None:
        """Commit the last position of an input that has stopped."""
        self.delivered(1)
        await self.commit()
        self.inputs.remove(reader)
        self._torn |= reader.busy
        # Until a cut has it.
        self._last_notes |= reader.notes()

    def unsaved_note(self, key: str) -> bytes | None:
        """Return the last position of an input that has stopped, if it still waits for a cut. None after a torn cut."""
        return None if self._torn else self._last_notes.get(key)

    def remove_output(self, output: SharedOutput, *, complete: bool) -> None:
        """Remove an output. `complete` says whether all its events are on the disk."""
        if output in self.outputs:
            self.outputs.remove(output)
        self._torn |= output.in_cut and self.state.is_restored and not complete

    async def restore(self) -> None:
        """Give the operators the state of the last cut, once.

        :raises WiringError: if a state does not fit its operator, or cannot be saved
        """
        async with self._committing:
            was_restored = self.state.is_restored
            self._dropped(await self.state.restore(), "install operators before reading their input")
            if not was_restored:
                self._scope.spawn("watching observers", self._watch())
                self.wake()
            self.state.operators.dump()

    async def attach(self, network: str, note: Note, *, restore: bool) -> None:
        """Make the actors of a network part of the cuts. See `OperatorStates.attach`."""
        await self.restore()
        self._dropped(
            self.state.operators.attach(network, note, restore=restore), "its network no longer has it here"
        )

    async def detach(self, network: str) -> None:
        """Write a cut with the actors of a network, and keep their states in later cuts. It is repeated if it has to wait."""
        self.state.operators.detach(network)
        self.delivered(1)
        await self.commit()

    def _dropped(self, names: list[str], why: str) -> None:
        for name in names:
            self._problems.report(f"operator {name}", f"the saved state of {name} was dropped: {why}")

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if not await self.commit():
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self._scope.call_later(RETRY_S, self._wake.set)
            if self.error is not None:
                await asyncio.sleep(RETRY_S)

    async def _watch(self) -> None:
        """Commit when the observers of a waiting cut have returned. Report those that fail or hang, also between cuts."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._cut_waits.wait()
                    await poll_until(self.observers.have_finished)
                    self._cut_waits.clear()
                    self.wake()
            # A reader reports by itself what holds up its deliveries.
            if self._inputs_allow_cut():
                if self._waiting_cut is None and self.observers.have_finished():
                    self.observers.mark()
                self.observers.report()

    async def commit(self) -> bool:
        """Write one transaction. Return False if something has to wait."""
        async with self._committing:
            try:
                earlier_cut = self._waiting_cut
                complete = await self._commit()
                if earlier_cut is not None and self._waiting_cut is None:
                    # That cut lacks what has happened while it waited.
                    complete = await self._commit()
                self.error = None
                self._scope.clear(PROBLEM)
            except MeshfoldError as error:
                complete = False
                self.error = error
                self.may_read.clear()
                self._scope.report(PROBLEM, f"durable routes wait: {error}")
            if self._torn:
                what = "a bridge was closed with unfinished events, so effectively_once has stopped: restart the node"
                self._problems.report("durable cut", what)
            for output in self.outputs:
                output.outbox.notify()
            return complete

    def _inputs_allow_cut(self) -> bool:
        return (
            not self._torn and not self.state.is_starting and not any(reader.busy for reader in self.inputs)
        )

    def _take_cut(self) -> _Cut | None:
        """Return a cut as of now, with its rows staged. Return None if an output cannot stage them."""
        outputs = [output for output in self.outputs if output.in_cut]
        events = self._uncommitted
        has_changed = bool(events) or self.state.own_events.need_a_cut
        notes: dict[str, bytes] = {}
        due: dict[SharedOutput, int] = {}

        def at_the_cut() -> None:
            # What other threads emit after this moment belongs to the next cut.
            due.update((output, output.pending) for output in outputs)
            self.observers.mark()

        if self.state.is_restored and (has_changed or outputs):
            notes |= self.state.dump(at_the_cut)
            notes |= self._last_notes
            for reader in self.inputs:
                notes |= reader.notes()
            notes |= self.state.own_events.notes()
        waiting = [output for output in outputs if not output.stage(due.get(output, output.pending))]
        if waiting:
            return None
        rows = {output: list(output.staged) for output in outputs if output.staged}
        return _Cut(notes if has_changed or rows else {}, rows, list(self.inputs), events)

    def _next_cut(self) -> _Cut | None:
        """Stage the outputs of cuts. Return the cut whose observers have returned, if there is one."""
        allowed = self._inputs_allow_cut() and self.observers.failure() is None
        cut = self._waiting_cut
        if allowed and cut is None:
            cut = self._take_cut()
        else:
            for output in self.outputs:
                if output.in_cut:
                    output.stage(output.pending)
        if not allowed or cut is None:
            return None
        if cut.notes and not self.observers.have_finished():
            self._waiting_cut = cut
            self._cut_waits.set()
            return None
        self._waiting_cut = None
        return cut

    async def _commit(self) -> bool:
        """Write the outputs that need no cut, and a cut if one is ready. Return False if something has to wait."""
        cut = self._next_cut()
        others = [output for output in self.outputs if not output.in_cut]
        if cut is not None and cut.notes and cut.results is None:
            # The inputs of these results will not be read again.
            cut = cut._replace(results={output: output.hurry() for output in others if output.pending})
        waiting = [output for output in others if not output.stage(output.pending)]
        rows = {output: list(output.staged) for output in others if output.staged}
        if cut is not None and not cut.has_its_results():
            self._waiting_cut = cut
            cut = None
        if cut is None:
            self.may_read.clear()
            await self._write(rows, {})
            return False
        await self._write(rows | cut.rows, cut.notes)
        self._cut_written(cut)
        return not waiting

    async def _write(self, taken: dict[SharedOutput, list[Row]], notes: dict[str, bytes]) -> None:
        """Write staged rows and notes in one transaction."""
        if not taken and not notes:
            return
        written = self.store.write([row for rows in taken.values() for row in rows], notes)
        # A backlog is sealed while the disk works.
        for output, rows in taken.items():
            if not output.in_cut and output.pending:
                output.stage(output.pending, len(rows))
        await written
        for output, rows in taken.items():
            del output.staged[: len(rows)]
            output.outbox.written = rows[-1].number

    def _cut_written(self, cut: _Cut) -> None:
        """Tell the inputs that their positions are on the disk, and let them read on."""
        self._last_notes = {key: note for key, note in self._last_notes.items() if cut.notes.get(key) != note}
        for reader in cut.inputs:
            reader.committed(cut.notes)
        self._uncommitted -= cut.events
        self.may_read.set()

    async def _commit_waiting_cut(self) -> None:
        """Give the observers of a waiting cut `CLOSE_S` to return, and write it if they do."""
        if self._waiting_cut is None or self._torn:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await poll_until(lambda: self.observers.have_finished() or self.observers.failure())
        await self.commit()
