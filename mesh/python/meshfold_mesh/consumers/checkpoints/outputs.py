"""The outboxes of a consumer on one node.

They let the node work offline, and refill a broker that has lost data.
"""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import TooLarge, WouldBlock
from meshfold_core.graph import Graph
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.delivery.newest_results import NewestResults
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.durable.disk.local_rows import outbox_name
from meshfold_mesh.durable.disk.write_ahead_log import Row
from meshfold_mesh.durable.entry import EntryHeader
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.attribution import RouteAttribution
from meshfold_mesh.durable.writing.writer import RouteWriter
from meshfold_mesh.protocol.supersessions import STATE_ID_BYTES
from meshfold_native import batch_events

__all__ = ("BATCH_BYTES_MAX", "Outputs", "state_mark")

#: A larger batch cannot be encrypted and sent.
BATCH_BYTES_MAX: Final = 60 * 1024 * 1024
#: Seconds that closing waits for the broker.
CLOSE_S: Final = 3.0


def state_mark(producer: bytes, state_id: bytes) -> int:
    """Return the reading id of the latest values that a state of a task has computed."""
    return int.from_bytes(producer[:-STATE_ID_BYTES] + state_id[:STATE_ID_BYTES].ljust(STATE_ID_BYTES))


class Outputs:
    """Holds one writer per durable output, shared by all tasks of the consumer.

    The writers also run while this node is a standby. Live and `latest` outputs are **forwarded** instead:
    they are published in the node's graph, which shares them.

    :param graph: the node's graph
    :param send_early: whether a row may be sent while it is being written, because its checkpoint is already
        stored
    """

    def __init__(
        self,
        graph: Graph,
        durable: DurableRoutes,
        scope: Scope,
        consumer: str,
        routes: Sequence[Route[Any]],
        *,
        send_early: bool,
    ) -> None:
        self._graph = graph
        self._durable = durable
        self._log = durable.log
        self._earlier = durable.earlier
        self._committer = durable.committer
        self._forwarded = {route.address: route for route in routes if not route.has_history}
        self._newest = {address: NewestResults() for address in self._forwarded}
        sending = scope.child("outputs")
        #: by address
        self.writers = {
            route.address: durable.writer(
                sending.child(route.text),
                route,
                ShareOptions.of(route),
                outbox_name(route, consumer),
                send_early=send_early,
            )
            for route in routes
            if route.has_history
        }
        scope.defer(self._save)
        scope.defer(sending.close)
        scope.defer(self._send_briefly)

    async def open(self) -> None:
        """Recover the outboxes of earlier runs. It can be retried, and raises the errors of `LocalStore`."""
        for writer in self.writers.values():
            if not writer.outbox.is_open:
                await self._earlier.hand_over(
                    writer.route, ShareOptions.of(writer.route), writer.outbox.rows.name
                )
                await writer.outbox.open()
                self._committer.add_output(writer)
                writer.start()

    async def stage(self, outputs: Sequence[OutputBatch], producer_id: ProducerId) -> list[Row]:
        """Wait until the outboxes have room, and add all batches at once.

        The caller writes the rows, and then calls `written`.

        :raises TooLarge: if a batch cannot be stored; none was added
        """
        outputs = [output for output in outputs if output.address in self.writers]
        for output in outputs:
            if output.size_bytes > BATCH_BYTES_MAX:
                raise TooLarge(
                    f"a result on {self.writers[output.address].route.text} has {output.size_bytes} bytes",
                    fix="publish at most 60 MiB in one event",
                    item=output.address,
                    because="step",
                )
        await poll_until(lambda: all(self.writers[output.address].can_seal for output in outputs))
        for output in outputs:
            if (announcements := self.writers[output.address].announcements) is not None:
                announcements.add_task(producer_id)
        return [
            self.writers[output.address].seal(
                output, EntryHeader(0, producer_id, position=output.position), output.schema_id
            )
            for output in outputs
        ]

    def is_live(self, output: OutputBatch) -> bool:
        """Return whether a batch is for a live route, in which case no later run may send it again."""
        route = self._forwarded.get(output.address)
        return route is not None and not route.is_durable

    def is_forwarded(self, output: OutputBatch) -> bool:
        """Return whether a batch is for `forward`."""
        return output.address in self._forwarded

    async def forward(self, outputs: Sequence[OutputBatch], producer_id: ProducerId) -> None:
        """Publish the batches that have no writer, and wait until the latest values among them are on
        disk.
        """
        latest: set[str] = set()
        producer = producer_id.producer(self._graph.producer)
        for output in outputs:
            route = self._forwarded.get(output.address)
            if route is None or output.schema_id != route.schema.id:
                continue
            publisher: Graph | RouteAttribution = self._graph
            if (share := self._durable.shared(route.address)) is not None:
                # They have already waited for the route's `linger`, before their checkpoint.
                latest.add(route.address)
                publisher = share.attribution
            events = batch_events(route, output.meta, output.payload, producer, producer_id.incarnation, ())
            for event in self._newest[output.address].with_repeats(events):
                # The copy also keeps STATE_RECOMPUTED, which is not inherited.
                envelope: dict[str, Any] = {
                    "device": event.device,
                    "key": event.key,
                    "time": event.time,
                    "taints": event.taints,
                    "_window_start": event.window_start,
                }
                if event.result_id is not None:
                    envelope["_result"] = event.result_id, event.provisional
                if route.is_durable:
                    # The event of the task is never stored.
                    envelope["_parent_ranges"] = event.parent_ranges
                    if self._log.format_level >= CORRECTIONS_LEVEL:
                        envelope["_reading"] = state_mark(producer, producer_id.incarnation)
                try:
                    publisher.try_publish(route, event.value, parents=[event], **envelope)
                except WouldBlock:
                    await publisher.apublish(route, event.value, parents=[event], **envelope)
        await self._durable.wait_for_outputs(latest, at_broker=False)

    def written(self) -> None:
        """Let the outboxes send the rows that `stage` has returned."""
        for writer in self.writers.values():
            if writer.outbox.written < writer.outbox.last:
                writer.outbox.written = writer.outbox.last
                writer.outbox.notify()

    async def wait_until_sent(self) -> None:
        """Wait until the broker has all rows that are on disk.

        :raises MeshfoldError: if it rejects them
        """
        for writer in self.writers.values():
            await writer.outbox.until(partial(_is_sent, writer))
            if writer.outbox.sent < writer.outbox.written and (error := writer.refusal):
                raise error.with_traceback(None)

    async def _send_briefly(self) -> None:
        """Wait briefly for the outboxes to drain. The remainder is sent after the close."""
        if self._log.reachable and self._log.policy_sync.hears_voters:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    for writer in self.writers.values():
                        await writer.outbox.until(partial(_is_sent, writer))

    async def _save(self) -> None:
        """Write the rest to disk, and let the node send it."""
        for writer in self.writers.values():
            if writer.outbox in self._committer.outputs:
                if writer.outbox.written < writer.outbox.last:
                    await self._committer.commit()
                self._committer.remove_output(writer)
                await writer.save()
            self._earlier.take_back(writer.outbox.rows.name)


def _is_sent(writer: RouteWriter) -> bool:
    return writer.outbox.sent >= writer.outbox.written or writer.refusal is not None
