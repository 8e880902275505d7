"""`TaskHeader`: the part of a checkpoint that every task in a graph has."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold_core.errors import StoreDamaged, WiringError
from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.records import OutputBatch
from meshfold_mesh.consumers.partitions.assignment import has_run
from meshfold_mesh.consumers.pipelines.rebuild.missing_input import MissingInput
from meshfold_mesh.consumers.pipelines.rebuild.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.steps.step_planner import CrashProbe
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.protocol.store import StreamOffset
from meshfold_mesh.protocol.supersessions import NEVER, STATE_ID_BYTES
from meshfold_native import (
    batch_times,
)

__all__ = ("TaskHeader",)

_HEAD: Final = "head"
#: The fields that grow with a fleet and rarely change are a separate part, so that a checkpoint omits them.
_REPLAY: Final = "replay"
_REPLAY_RECORD: Final = Codec("pipeline.replay", tuple[bytes, Rewind | None, list[str], dict[str, int]])


class TaskHeader(msgspec.Struct, array_like=True):
    """The part of the state that every task has."""

    shape: str
    incarnation: bytes
    steady_ns: int
    #: Whether the checkpoint has a `SavedOffset`. It has none until the first event is found.
    has_offset: bool = False
    #: the last event number of each route, in the order in which the graph got to know them
    numbers: dict[str, int] = {}
    counters: dict[str, int] = {}
    #: the addresses of the inputs that the offset is about
    inputs: list[str] = []
    #: the step that follows this commit, if it is a probe
    probe: CrashProbe | None = None
    #: The offset at which the state began. It is empty for the first stored event.
    start: bytes = b""
    rewind: Rewind | None = None
    marks: ResultMarks = msgspec.field(default_factory=ResultMarks)
    missing: MissingInput = msgspec.field(default_factory=MissingInput)
    #: It pauses during a rewind.
    backfill: Rewind | None = None
    #: When the last input was stored, in ns since 1970. 0 before the first.
    stored_ns: int = 0
    #: If the next run begins a new incarnation, as after a rewind: its state id.
    next_state_id: bytes = b""
    #: The time from which the last rewind may withdraw results. Earlier ones may depend on expired input.
    recomputed_ns: int = NEVER
    #: See `TaskProgress`.
    is_recomputing: bool = False
    #: It changes when an input is removed, and at the end of a replay. The task then reports all its origins.
    epoch_seed: bytes = b""
    #: Whether it has to know the times of its unread input, and the routes for which its results wait.
    is_replaying: bool = False
    held: list[str] = []
    #: The producer of its outputs, and its position on each, by address.
    producer: bytes = b""
    positions: dict[str, ProducerPosition] = {}
    #: On a node that replaces a retired one: the time of the first event of each input, by address.
    first_inputs_ns: dict[str, int] = {}

    @classmethod
    def of(cls, spec: TaskSpec, saved: Mapping[str, bytes], wall_ns: int) -> TaskHeader:
        """Return the header of a saved state, or that of a new task.

        :raises WiringError: if the state is that of another kind of consumer
        :raises StoreDamaged: if it has no valid header
        """
        if not has_run(saved):
            return cls(spec.shape, os.urandom(8), wall_ns)
        if _HEAD not in saved:
            name = spec.name.consumer
            raise WiringError(
                f"the checkpoint of {name} belongs to a handler or a sink",
                fix="pass another name=",
                item=name,
            )
        try:
            head = _HEAD_RECORD.decode(saved[_HEAD])
            replay = _REPLAY_RECORD.decode(saved.get(_REPLAY, b""))
        except msgspec.MsgspecError as error:
            path = spec.name.changelog.text
            raise StoreDamaged(f"the state in {path} is not valid: {error}", path=path, offset=0) from None
        if head.shape != spec.shape:
            raise WiringError(
                f"the saved state of {spec.name.consumer} belongs to {head.shape}, not to {spec.shape}",
                fix="declare it as before, or under a new name",
                item=spec.name.consumer,
            )
        head.start, head.rewind, head.held, head.first_inputs_ns = replay
        return head

    @property
    def state_id(self) -> bytes:
        """The state id of the next run."""
        return self.next_state_id or self.incarnation[:STATE_ID_BYTES]

    @property
    def first_offset(self) -> ReaderOffset:
        """The offset at which the state began."""
        return ReaderOffset.decode(self.start) if self.start else ReaderOffset()

    def recompute(self, since_ns: int) -> None:
        """Record that an operator rewinds the task. See `recomputed_ns`."""
        self.next_state_id = os.urandom(STATE_ID_BYTES)
        self.recomputed_ns = since_ns
        self.is_recomputing = True

    def begin_rewind(self, rewind: Rewind) -> None:
        """Make the next run a rewind. It finds out anew which input is missing."""
        self.missing = MissingInput(affected_until_ns=self.missing.affected_until_ns if rewind.kept else {})
        self.rewind = rewind

    def end_rewind(self, rewind: Rewind, recomputed: dict[str, int]) -> None:
        """Let the next run continue where the task was before.

        :param recomputed: see `ResultMarks`
        """
        marks = self.marks
        self.marks = ResultMarks(marks.newest, recomputed, marks.repeated_ns if rewind.is_silent else 0)
        self.rewind = None
        # A rebuild restores the announcers, which then do not know the origins that the replay has reported.
        self.epoch_seed = self.state_id + rewind.began_ns.to_bytes(8)

    def end_backfill(self) -> None:
        """Let the next run publish all results."""
        self.backfill = None

    def extend_back_to(self, since_ns: int) -> None:
        """Move the start of the state, and that of its backfill, back to a time."""
        if (backfill := self.backfill) is not None:
            backfill.since_ns = min(backfill.since_ns or 0, since_ns)
            self.backfill = backfill if since_ns else None
        first = self.first_offset
        if since_ns < max(first.since_ns or 0, first.stream_offset.time_ns):
            self.start = b""

    def begin_incarnation(self) -> None:
        """Give the outputs new ids."""
        self.incarnation = self.state_id + os.urandom(8 - STATE_ID_BYTES)
        self.next_state_id = b""
        self.numbers = dict.fromkeys(self.numbers, 0)

    def with_positions(self, outputs: list[OutputBatch], producer: bytes, now_ns: int) -> list[OutputBatch]:
        """Return the next outputs, each with the position from which it continues."""
        if producer != self.producer:
            self.producer = producer
            self.positions = {}
        placed: list[OutputBatch] = []
        for output in outputs:
            position = self.positions.get(output.address, ProducerPosition())
            if output.count:
                last_seq = output.first_seq + output.count - 1
                self.positions[output.address] = position.after(
                    self.incarnation, last_seq, batch_times(output.meta)[3], now_ns
                )
                position = position.before(self.incarnation, output.first_seq)
            placed.append(msgspec.structs.replace(output, position=position))
        return placed

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to a checkpoint."""
        replay = self.start, self.rewind, self.held, self.first_inputs_ns
        rest = msgspec.structs.replace(self, start=b"", rewind=None, held=[], first_inputs_ns={})
        return {_HEAD: _HEAD_RECORD.encode(rest), _REPLAY: _REPLAY_RECORD.encode(replay)}

    def offset_in(self, inputs: Sequence[Route[Any]], saved: ReaderOffset) -> ReaderOffset:
        """Return the offset from which to continue.

        With a new input, reading restarts at the first stored event, and skips the events that were already
        read.
        """
        offset = saved.copy()
        addresses = [route.address for route in inputs]
        if not set(addresses) <= set(self.inputs):
            offset.stream_offset = StreamOffset()
            if self.rewind is not None:
                self.rewind.passed.stream_offset = StreamOffset()
        self.inputs = addresses
        return offset


_HEAD_RECORD: Final = Codec("pipeline.head", TaskHeader)
