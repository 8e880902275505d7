"""The group commit of a node.

One transaction contains everything that is waiting for the disk, so all of it shares one fsync. That includes
the staged rows of the outboxes, and whatever consumers and sources have passed to `write`.

Invariants:
- Data that is staged or passed to `write` without an `await` in between is in the same transaction.
- A commit visits only the outputs for which `wake` was called since they were last complete.
- A failed transaction is retried together with everything that has been added since. Nothing is withdrawn.
"""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import MeshfoldError
from meshfold_core.model.route import Route
from meshfold_mesh.durable.disk.local_store import LocalStore
from meshfold_mesh.durable.disk.outbox import Outbox
from meshfold_mesh.durable.disk.write_ahead_log import Row

__all__ = ("Committer", "SharedOutput")

#: Seconds before the next attempt, while keys are missing, an outbox is full or the disk fails.
RETRY_S: Final = 0.2
PROBLEM: Final = "durable file"


class SharedOutput(Protocol):
    """A shared route."""

    route: Route[Any]
    outbox: Outbox
    #: rows that are not on disk yet
    staged: list[Row]

    @property
    def pending(self) -> int:
        """The number of events that wait to be encrypted."""
        ...

    def stage(self, events: int, writing: int = 0) -> bool:
        """Encrypt `events` pending events into `staged`. Return False if that is currently not possible.

        :param writing: the number of staged rows that are being written
        """
        ...

    async def wait_until_written(self) -> None:
        """Wait until all events that were published before the call are on disk, or the route is closed."""
        ...


class _Write(NamedTuple):
    rows: Sequence[Row]
    values: Mapping[str, bytes]
    on_written: Callable[[], object]
    done: asyncio.Event


class Committer:
    """The transactions of one node. What arrives during one fsync shares the next."""

    def __init__(self, scope: Scope, store: LocalStore) -> None:
        self.store = store
        self.outputs: dict[Outbox, SharedOutput] = {}
        #: an ordered set of the outboxes whose outputs may have something for the disk
        self._due: dict[Outbox, None] = {}
        #: The pending writes, in order. Each caller waits for at most one.
        self._writes: list[_Write] = []
        self._wake = asyncio.Event()
        self._committing = asyncio.Lock()
        #: why the last transaction failed
        self.error: MeshfoldError | None = None
        self._timer: asyncio.TimerHandle | None = None
        scope.defer(store.close)
        #: for tasks that must outlive whoever has started them
        self.scope = scope.child("transactions")
        self.scope.spawn_threadsafe("committing", self._run)
        scope.defer(self.commit)

    def wake(self, outbox: Outbox) -> None:
        """Commit soon what the output of an outbox has staged, or can stage."""
        self._due[outbox] = None
        self._wake.set()

    def write(
        self, rows: Sequence[Row], values: Mapping[str, bytes], on_written: Callable[[], object] = int
    ) -> asyncio.Event:
        """Add rows and values to the next transaction. Return an event that is set when they are on disk.

        :param on_written: called then, also if nobody waits any more
        """
        self._writes.append(_Write(rows, values, on_written, asyncio.Event()))
        self._wake.set()
        return self._writes[-1].done

    async def wait_for_writes(self) -> None:
        """Wait until all that was passed to `write` before the call is on disk."""
        if self._writes:
            await self._writes[-1].done.wait()

    async def wait_for_outputs(self, is_wanted: Callable[[Route[Any]], bool]) -> None:
        """Wait until all events published on the selected routes before the call are on disk.

        This flushes the routes without waiting for their `linger`.
        """
        for output in [output for output in self.outputs.values() if output.pending or output.staged]:
            if is_wanted(output.route):
                await output.wait_until_written()

    def add_output(self, output: SharedOutput) -> None:
        """Write the rows of an output from now on."""
        self.outputs[output.outbox] = output
        self._due[output.outbox] = None

    def remove_output(self, output: SharedOutput) -> None:
        """Write no more rows of an output. Idempotent."""
        self.outputs.pop(output.outbox, None)

    async def _run(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            if not await self.commit():
                if self._timer is not None:
                    self._timer.cancel()
                self._timer = self.scope.call_later(RETRY_S, self._wake.set)
            if self.error is not None:
                await asyncio.sleep(RETRY_S)

    async def commit(self) -> bool:
        """Write one transaction. Return False if something has to wait."""
        async with self._committing:
            due = [self.outputs[outbox] for outbox in self._due if outbox in self.outputs]
            self._due.clear()
            waiting = due
            try:
                waiting = await self._commit(due)
                complete = not waiting
                self.error = None
                self.scope.clear(PROBLEM)
            except MeshfoldError as error:
                complete = False
                self.error = error
                self.scope.report(PROBLEM, f"durable routes are blocked, and no checkpoint is saved: {error}")
            finally:
                self._due.update(dict.fromkeys(output.outbox for output in waiting))
            for output in due if self.error is None else self.outputs.values():
                output.outbox.notify()
            return complete

    async def _commit(self, due: Sequence[SharedOutput]) -> list[SharedOutput]:
        """Return the outputs that have to wait."""
        waiting = [output for output in due if not output.stage(output.pending)]
        taken = {output: list(output.staged) for output in due if output.staged}
        writes = list(self._writes)
        if taken or writes:
            rows = [row for own in (*taken.values(), *(write.rows for write in writes)) for row in own]
            values = {key: value for write in writes for key, value in write.values.items()}
            written = self.store.write(rows, values)
            # Encrypt the backlog while the disk is busy.
            for output, own in taken.items():
                if output.pending and not output.stage(output.pending, len(own)):
                    waiting.append(output)
            await written
        for output, own in taken.items():
            del output.staged[: len(own)]
            output.outbox.record_written(own[-1])
        del self._writes[: len(writes)]
        for write in writes:
            write.on_written()
            write.done.set()
        return waiting
