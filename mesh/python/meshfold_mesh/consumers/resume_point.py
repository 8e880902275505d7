"""`TaskResumePoint`: what a task without failover tells the voters, so that a successor can continue it.

It has a bounded size, and no values or keys of events. This module uses no network and no clock.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final, Self

import msgspec

from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.producer_keys import EARLIER_RUNS, TIMES, producer_of
from meshfold_mesh.consumers.commands import AppliedCommands
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.durable import ReaderOffset

__all__ = ("RESUME_POINT", "TaskResumePoint", "trimmed")

#: The routes whose counts an offset keeps, its sources beyond its last entry, and the ranges of each.
ROUTES_MAX: Final = 16
SOURCES_MAX: Final = 64
RANGES_MAX: Final = 8


def trimmed(offset: ReaderOffset) -> ReaderOffset:
    """Return a small offset that any node can use. It covers no further event, but may cover fewer."""
    ahead = [
        (source, seen)
        for source, seen in offset.sources.items()
        if not 0 < seen.entry_seq < offset.stream_offset.seq
        and producer_of(source) not in (TIMES, EARLIER_RUNS)
    ]
    has_counts = len(offset.passed) <= ROUTES_MAX
    return ReaderOffset(
        stream_offset=offset.stream_offset,
        since_ns=max(offset.since_ns or 0, offset.stream_offset.time_ns),
        sources={
            source: msgspec.structs.replace(seen, ranges=seen.ranges[:RANGES_MAX])
            for source, seen in ahead[-SOURCES_MAX:]
        },
        passed=dict(offset.passed) if has_counts else {},
        again=offset.again if has_counts else [],
        ahead=dict(offset.ahead) if has_counts else {},
    )


class TaskResumePoint(msgspec.Struct, array_like=True):
    """A summary of a checkpoint whose outputs the broker has."""

    #: the addresses of its inputs, and the `trimmed` offset in them
    inputs: list[str]
    offset: ReaderOffset
    #: the event time before which it still skips events, because of `since` or a seek
    skips_ns: int | None
    #: the events in its dead letters
    dead: int = 0
    #: see `PipelineSummary`
    pipeline: bytes = b""
    #: see `GapRecords`
    accepted_ns: int = 0

    @classmethod
    def of(cls, saved: Mapping[str, bytes], inputs: Sequence[str], offset: ReaderOffset, dead: int) -> Self:
        """Return the part that all kinds of consumers have."""
        commands = AppliedCommands.of(saved)
        rules = [rule for rule in commands.skip_rules if rule.is_start]
        skips_ns = min((rule.before_ns for rule in rules if rule.before_ns < END_OF_TIME_NS), default=None)
        return cls(list(inputs), trimmed(offset), skips_ns, dead, accepted_ns=commands.gaps.accepted_ns)

    def commands(
        self, inputs: Sequence[Route[Any]], now_ns: int, *, has_lost_letters: bool
    ) -> AppliedCommands:
        """Return those of the successor's first checkpoint."""
        commands = AppliedCommands()
        commands.start_at(self.skips_ns, inputs)
        if self.accepted_ns:
            commands.gaps.add_accepted(self.accepted_ns)
        if has_lost_letters and self.dead:
            commands.gaps.add_lost_letters(inputs[0].text if len(inputs) == 1 else "", now_ns)
        return commands


RESUME_POINT: Final = Codec("consumer.resume_point", TaskResumePoint, since=CORRECTIONS_LEVEL)
