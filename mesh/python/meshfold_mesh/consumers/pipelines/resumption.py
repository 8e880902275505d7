"""Summarizes the checkpoint of a pipeline for a successor of its node, and makes that node's first one.

The successor rebuilds the state in a silent rewind up to the reported offset, and keeps what a repair may
change. Later input is new to it, and `ResultRepeats` omits what the predecessor had published for that.
"""

import os
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec
from msgspec import structs

from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import Codec
from meshfold_mesh.consumers.checkpoints.saved_offset import SavedOffset
from meshfold_mesh.consumers.pipelines.analysis.output_shapes import OutputShape
from meshfold_mesh.consumers.pipelines.corrections.invalid_ranges import REWOUND, Invalid
from meshfold_mesh.consumers.pipelines.corrections.past import Past
from meshfold_mesh.consumers.pipelines.corrections.repairs import Repairs
from meshfold_mesh.consumers.pipelines.rebuild.new_inputs import offset_up_to
from meshfold_mesh.consumers.pipelines.rebuild.result_marks import ResultMarks
from meshfold_mesh.consumers.pipelines.rebuild.rewind import Rewind
from meshfold_mesh.consumers.pipelines.rebuild.saved_operators import is_widened, saved_widths
from meshfold_mesh.consumers.pipelines.rebuild.version_cuts import VersionCuts
from meshfold_mesh.consumers.pipelines.task import TaskSpec
from meshfold_mesh.consumers.pipelines.task_header import TaskHeader
from meshfold_mesh.consumers.ranges import ALL_KEYS
from meshfold_mesh.consumers.resume_point import TaskResumePoint, trimmed
from meshfold_mesh.consumers.runner import RunContext
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable import ReaderOffset

__all__ = ("resumed_parts", "summarize")


class PipelineSummary(msgspec.Struct, array_like=True):
    """What only a pipeline has in its `TaskResumePoint`."""

    #: as in `TaskHeader`
    start: bytes
    stored_ns: int
    newest: dict[str, int]
    #: `ReaderOffset.since_ns` of its own offset
    since_ns: int
    #: `Rewind.since_ns` of an unfinished rewind, and of a backfill
    rewound_ns: int | None
    backfill_ns: int | None
    recomputed_ns: int
    widths_ns: dict[str, int]
    shapes: dict[str, OutputShape]
    past: Past | None
    #: for each output, one range of each `Invalid.kind`
    invalid: list[Invalid]


_SUMMARY: Final = Codec("pipeline.summary", PipelineSummary, since=CORRECTIONS_LEVEL)


def _merged(ranges: Iterable[Invalid]) -> list[Invalid]:
    merged: dict[tuple[str, bool, bool], Invalid] = {}
    for own in ranges:
        keys = own.results.keys if own.producer == REWOUND else ALL_KEYS
        wide = structs.replace(own, results=own.results._replace(keys=keys), attempts=0)
        merged.setdefault(own.kind, wide).include(wide)
    return list(merged.values())


def summarize(
    spec: TaskSpec, saved: Mapping[str, bytes], offset: ReaderOffset, dead: int
) -> TaskResumePoint | None:
    """See `TaskDefinition.resume_point`."""
    head = TaskHeader.of(spec, saved, 0)
    if head.rewind is not None:
        offset = head.rewind.passed
    elif not head.has_offset:
        return None
    past, invalid = Repairs.saved_in(saved) or (None, [])
    summary = PipelineSummary(
        start=head.start and trimmed(head.first_offset).encode(),
        stored_ns=head.stored_ns,
        newest=head.marks.newest,
        since_ns=offset.since_ns or 0,
        rewound_ns=END_OF_TIME_NS if head.rewind is None else head.rewind.since_ns,
        recomputed_ns=head.recomputed_ns,
        backfill_ns=None if head.backfill is None else head.backfill.since_ns,
        widths_ns=saved_widths(saved),
        shapes=VersionCuts.shapes_in(saved),
        past=past,
        invalid=_merged(invalid),
    )
    point = TaskResumePoint.of(saved, head.inputs, offset, dead)
    point.pipeline = _SUMMARY.encode(summary)
    return point


async def resumed_parts(
    context: RunContext, spec: TaskSpec, producer: bytes, point: TaskResumePoint
) -> dict[str, bytes] | None:
    """See `TaskDefinition.resumed`."""
    if not (known := [route for route in spec.inputs if route.address in point.inputs]):
        return None
    summary = _SUMMARY.decode(point.pipeline)
    passed = await offset_up_to(context.log, known, point.offset, summary.since_ns)
    now_ns = context.me.clock.physical.now()[0]
    head = TaskHeader(
        spec.shape,
        os.urandom(8),
        now_ns,
        has_offset=True,
        numbers=dict.fromkeys([*point.inputs, *summary.newest], 0),
        inputs=point.inputs,
        start=summary.start,
        rewind=(rewind := Rewind(passed, now_ns, summary.rewound_ns)),
        marks=ResultMarks(summary.newest),
        backfill=None if summary.backfill_ns is None else Rewind(ReaderOffset(), now_ns, summary.backfill_ns),
        stored_ns=summary.stored_ns,
        is_replaying=True,
    )
    if not rewind.is_silent:
        head.recompute(summary.recomputed_ns)
    for address, before_ns in summary.widths_ns.items():
        after_ns = spec.widths_ns.get(address, before_ns)
        if after_ns != before_ns and not is_widened(before_ns, after_ns):
            rewind.continued[address] = summary.newest.get(address, 0) + 1
    # A replay makes them again.
    is_replayed = bool(spec.reported_outputs) and spec.limitation in (None, "store_order")
    parts = head.parts | point.commands(spec.inputs, now_ns, has_lost_letters=not is_replayed).parts
    if summary.past is not None:
        parts |= Repairs.parts_of(structs.replace(summary.past, producer=producer), summary.invalid)
    return parts | VersionCuts.parts_of(summary.shapes) | SavedOffset.parts_of(head.first_offset)
