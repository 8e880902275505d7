"""`TaskOutputs`: the results that wait for the next checkpoint, and the room that it has for them."""

from typing import Any, Final

from meshfold_core.durations import to_seconds
from meshfold_core.errors import TooLarge
from meshfold_core.graph import Graph
from meshfold_core.links.tap import Tap
from meshfold_core.model.route import Route
from meshfold_mesh.consumers.checkpoints.checkpoints import Checkpoints
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_native import (
    guard_batch,
)

__all__ = ("TaskOutputs",)

#: Events that a task may publish on one route between two commits.
OUTPUT_EVENTS_MAX: Final = 1 << 20
BATCH_EVENTS_MAX: Final = 4096
BATCH_BYTES_MAX: Final = 512 * 1024
UNKNOWN_EVENT_BYTES: Final = 16 * 1024
#: The room for the outputs of one step, if checkpoints have no limit.
ROOM_BYTES: Final = 2 * 1024 * 1024
#: The same in any case.
ROOM_BYTES_MAX: Final = 4 * 1024 * 1024


class TaskOutputs:
    """The taps on the outputs of a task's graph."""

    def __init__(self, spec: TaskSpec, head: TaskHeader, checkpoints: Checkpoints) -> None:
        self._spec = spec
        self._head = head
        self._checkpoints = checkpoints
        self._taps: dict[Route[Any], Tap] = {}
        #: bytes for the outputs of one step. A commit is due when they are used,
        #: so it has at most twice as many
        self.room_bytes = 0
        self.leave_room(checkpoints.state.size_bytes)
        #: the mean size of an event in the last commit that had some, by route
        self._event_bytes = dict.fromkeys(spec.outputs, UNKNOWN_EVENT_BYTES)
        self._lingers_s = {
            route: to_seconds(route.linger or 0, "linger") if route.is_durable else 0.0
            for route in spec.outputs
        }

    def attach(self, graph: Graph) -> None:
        """Collect what a graph publishes from now on."""
        links = graph.links
        self._taps = {
            route: links.tap(route, capacity=OUTPUT_EVENTS_MAX, own=True) for route in self._spec.outputs
        }

    @property
    def are_pending(self) -> bool:
        """Whether events wait for a commit."""
        return any(tap.pending for tap in self._taps.values())

    @property
    def linger_s(self) -> float | None:
        """How long the pending outputs may wait, according to their routes' `linger`.

        None if there are none.
        """
        return min((self._lingers_s[route] for route, tap in self._taps.items() if tap.pending), default=None)

    @property
    def shortest_linger_s(self) -> float:
        """The shortest `linger` of its outputs."""
        return min(self._lingers_s.values(), default=0.0)

    @property
    def size_bytes(self) -> int:
        """The approximate size of the pending outputs."""
        return sum(tap.pending * self._event_bytes[route] for route, tap in self._taps.items())

    @property
    def is_full(self) -> bool:
        """Whether the pending outputs should be committed before the next step."""
        return self.size_bytes > self.room_bytes

    def leave_room(self, state_bytes: int) -> None:
        """Record how large the state is."""
        limit_bytes = self._checkpoints.limit_bytes
        self.room_bytes = (
            ROOM_BYTES if limit_bytes is None else min(max(0, limit_bytes - state_bytes) // 4, ROOM_BYTES_MAX)
        )

    def take(self) -> list[OutputBatch]:
        """Remove the pending outputs, and return them.

        :raises TooLarge: if there were too many
        """
        return [batch for route, tap in self._taps.items() for batch in self._drain(route, tap)]

    def _drain(self, route: Route[Any], tap: Tap) -> list[OutputBatch]:
        if tap.counters().dropped:
            raise TooLarge(
                f"{self._spec.name.consumer} published more than {OUTPUT_EVENTS_MAX} events, or 128 MiB,"
                f" on {route.text} at once",
                fix="emit fewer events for each input",
                item=route.text,
                because="step",
            )
        guard = self._checkpoints.guard
        outputs: list[OutputBatch] = []
        while (batch := tap.drain(BATCH_EVENTS_MAX, BATCH_BYTES_MAX)) is not None:
            meta = guard_batch(batch.meta, guard) if guard else batch.meta
            outputs.append(
                OutputBatch(
                    route.address,
                    batch.first_seq,
                    batch.count,
                    meta,
                    batch.payload,
                    route.schema.id,
                    batch.mixed_sources,
                )
            )
            self._head.marks.add_result(route.address, batch.time_max)
        if outputs:
            size = sum(output.size_bytes for output in outputs)
            self._event_bytes[route] = size // sum(output.count for output in outputs)
        return outputs
