"""`Outputs`: the outboxes of a consumer on one node. They let the node work offline, and refill a broker that has lost data."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from meshfold.core import Route
from meshfold.core.concurrency.scope import Scope
from meshfold.core.errors import TooLarge
from meshfold.mesh.consumers.checkpoints.records import OutputBatch
from meshfold.mesh.store import Origin
from meshfold.mesh.store.downstream import poll_until
from meshfold.mesh.store.entry import EntryHeader
from meshfold.mesh.store.options import ShareOptions
from meshfold.mesh.store.routes import DurableRoutes
from meshfold.mesh.store.row_log import Row

__all__ = ("Outputs",)

#: A larger batch cannot be sealed.
BATCH_BYTES_MAX: Final = 60 * 1024 * 1024


class Outputs:
    """A writer for each output route, for all tasks of the consumer. The writers also run while this node stands by.

    :param send_early: whether a row may be sent while it is being written, because its checkpoint is already stored
    """

    def __init__(
        self,
        durable: DurableRoutes,
        scope: Scope,
        consumer: str,
        routes: Iterable[Route[Any]],
        *,
        send_early: bool,
    ) -> None:
        self._committer = durable.committer
        sending = scope.child("outputs")
        #: by address
        self.writers = {
            route.address: durable.writer(
                sending.child(route.text),
                route,
                ShareOptions.of(route),
                f"{route.address} of {consumer}",
                send_early=send_early,
            )
            for route in routes
        }
        scope.defer(self._save)
        scope.defer(sending.close)

    async def open(self) -> None:
        """Continue with the outboxes of earlier runs. It may be repeated. Raises as `LocalStore`."""
        for writer in self.writers.values():
            if not writer.outbox.is_open:
                await writer.outbox.open()
                self._committer.outputs.append(writer)
                writer.start()

    async def stage(self, outputs: Sequence[OutputBatch], origin: Origin) -> list[Row]:
        """Wait until the outboxes have room, and add all batches at once. The caller writes the rows, and then calls `written`.

        :raises TooLarge: if a batch cannot be stored; none was added
        """
        for output in outputs:
            if output.size_bytes > BATCH_BYTES_MAX:
                raise TooLarge(
                    f"a result on {self.writers[output.address].route.text} has {output.size_bytes} bytes",
                    fix="publish at most 60 MiB in one event",
                    item=output.address,
                    because="step",
                )
        await poll_until(lambda: all(self.writers[output.address].can_seal for output in outputs))
        header = EntryHeader(0, origin)
        return [self.writers[output.address].seal(output, header, output.schema_id) for output in outputs]

    def written(self) -> None:
        """Let the outboxes send the rows that `stage` has returned."""
        for writer in self.writers.values():
            if writer.outbox.written < writer.outbox.last:
                writer.outbox.written = writer.outbox.last
                writer.outbox.notify()

    async def _save(self) -> None:
        """Write the rest to the disk."""
        for writer in self.writers.values():
            if writer in self._committer.outputs:
                if writer.staged:
                    await self._committer.commit()
                self._committer.remove_output(writer, complete=True)
                await writer.save()
