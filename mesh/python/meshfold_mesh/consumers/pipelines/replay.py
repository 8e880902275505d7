"""`Replay`: what one run of a task reads again, and where it begins."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from meshfold_core.graph import Graph
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.pipelines.analysis.lookback import window_ns
from meshfold_mesh.consumers.pipelines.corrections.repairs import Repairs
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Range
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS, SkipRule
from meshfold_mesh.durable import ReaderOffset
from meshfold_native import (
    Gap,
)

__all__ = ("Replay",)


class Replay:
    """The rewind or the backfill of one run. `TaskHeader` has those of the next run."""

    def __init__(
        self,
        spec: TaskSpec,
        head: TaskHeader,
        saved: Mapping[str, bytes],
        commands: AppliedCommands,
        now_ns: int,
    ) -> None:
        self._spec = spec
        self._head = head
        self._commands = commands
        if not head.has_offset:
            self._apply_since(now_ns)
        self.rewind: Final = head.rewind
        self.backfill: Final = head.backfill if head.rewind is None else None
        #: The inputs that the previous version did not have, and those that no version has had.
        self.new_inputs: Final = {
            route for route in spec.inputs if head.has_offset and route.address not in head.inputs
        }
        self.unread_inputs: Final = {route for route in self.new_inputs if route.address not in head.numbers}
        head.is_replaying |= bool(self.new_inputs) or not head.has_offset
        self.has_removed_input: Final = not {route.address for route in spec.inputs}.issuperset(head.inputs)
        if self.has_removed_input:
            head.epoch_seed = now_ns.to_bytes(8)
        #: The offset up to which a rebuild replays, if that includes the new inputs.
        self.extended_offset: ReaderOffset | None = None
        #: The results that this run changes, if it is the rewind of an operator.
        self.rewound: Range | None = None
        if (rewind := self.rewind) is not None and not rewind.is_silent:
            known = Repairs.saved_in(saved)
            limits = (known and known[0].rewind_limits) or Range(ALL_KEYS, FIRST_NS, LAST_NS)
            times_ns = (own.since_ns for own in (rewind, head.backfill) if own and own.since_ns is not None)
            self.rewound = limits._replace(since_ns=max(times_ns, default=FIRST_NS))

    def _apply_since(self, now_ns: int) -> None:
        """Start a new task at its event time, if any."""
        spec = self._spec
        since_ns = None if spec.start is None else spec.start.position.event_time_ns
        backfills = since_ns is not None and spec.backfills
        self._head.backfill = Rewind(ReaderOffset(), now_ns, since_ns) if backfills else None
        self._commands.start_at(None if backfills else since_ns, spec.inputs)

    @property
    def is_active(self) -> bool:
        """Whether this run is a rewind or a backfill."""
        return self.rewind is not None or self.backfill is not None

    @property
    def is_silent(self) -> bool:
        """Whether this run is a rewind that changes no result."""
        return self.rewind is not None and self.rewind.is_silent

    def include_new_inputs(self, offset: ReaderOffset) -> None:
        """Let a rebuild replay up to an offset that also covers `new_inputs`."""
        self.extended_offset = offset

    def without_kept_results(self, gaps: Iterable[Gap], graph: Graph) -> Iterator[Gap]:
        """Yield the gaps of a rewind. Expired input is no gap for the results that it keeps."""
        since_ns = min((ns + 1 for ns in self._head.marks.newest.values()), default=None)
        for gap in gaps:
            if since_ns is None or gap.cause != "before_start" or gap.until_ns is None:
                yield gap
            elif gap.until_ns + window_ns(graph) >= since_ns:
                yield Gap(
                    gap.cause, min(since_ns, gap.until_ns), gap.until_ns, id=gap.id, is_filled=gap.is_filled
                )

    def start_offset(self, saved: ReaderOffset | None) -> ReaderOffset:
        """Return the offset from which this run reads. A forward seek does not apply to a new input."""
        head = self._head
        earlier_inputs = head.inputs
        since_ns = 0 if self._spec.start is None else self._spec.start.since_ns
        offset = head.offset_in(self._spec.inputs, saved or ReaderOffset(since_ns=since_ns))
        if self.new_inputs and (resumed := offset if self.rewind is None else self.rewind.passed).since_ns:
            skipped = ReaderOffset(since_ns=resumed.since_ns)
            self._commands.skip_rules.append(SkipRule(skipped, END_OF_TIME_NS, inputs=earlier_inputs))
            resumed.since_ns = 0
        return offset
