"""Applies an operator's commands to a checkpoint, for all kinds of consumers.

A skip, a seek or a rewind waits in the control log until a checkpoint has its id. Dead letters are not at the
voters, because they have payloads, and must change in the same write as the offset.

This module uses no network and no clock.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold_core.model.route import Route
from meshfold_core.record_codec import NEWEST_LEVEL, EarlierShape, VersionedCodec
from meshfold_mesh.consumers.gap_records import GapRecords, GapRecordsOfLevel3
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS, SkipRule
from meshfold_mesh.durable import ReaderOffset
from meshfold_mesh.durable.disk.local_rows import outbox_name
from meshfold_mesh.protocol.consumers import ChangedDeadLetters, CommandResult, ConsumerCommand, InputCount
from meshfold_mesh.protocol.supersessions import Supersessions

__all__ = ("AppliedCommands", "input_counts", "moved", "skipped_events")

_PART: Final = "commands"
#: Maximum number of seeks to an event time that a task has not caught up with. The oldest is dropped.
SKIP_RULES_MAX: Final = 8


class _UnusedSupersessions(msgspec.Struct, array_like=True):
    inputs: list[str] = []
    records: Supersessions = {}


class AppliedCommands(msgspec.Struct, array_like=True):
    """The most recent commands. They are saved with their effects, so each is applied exactly once."""

    seek: CommandResult = CommandResult()
    #: The last dead-letter request, and its response.
    request: str = ""
    letters: ChangedDeadLetters = ChangedDeadLetters()
    #: They apply until the task has caught up.
    skip_rules: list[SkipRule] = []
    supersessions: _UnusedSupersessions = msgspec.field(default_factory=_UnusedSupersessions)
    #: A rewind or an operator removes them.
    gaps: GapRecords = msgspec.field(default_factory=GapRecords)

    @classmethod
    def of(cls, saved: Mapping[str, bytes]) -> AppliedCommands:
        """Read the applied commands from the parts of a checkpoint."""
        return _APPLIED.decode(saved[_PART]) if _PART in saved else cls()

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to the next checkpoint."""
        is_used = self.seek.id or self.request or self.skip_rules
        return {_PART: _APPLIED.encode(self, NEWEST_LEVEL)} if is_used or self.gaps != GapRecords() else {}

    @classmethod
    def inherited(cls, checkpoints: Sequence[Mapping[str, bytes]]) -> AppliedCommands:
        """Return the unfinished seeks and the gaps that a new partition gets from the old ones."""
        old = list(map(cls.of, checkpoints))
        rules = [rule for commands in old for rule in commands.skip_rules]
        # Of the rules of one seek, that of the slowest partition is safe for all keys.
        rules.sort(key=lambda rule: -rule.offset.stream_offset.time_ns)
        inherited = cls(skip_rules=list({(rule.before_ns, rule.is_counted): rule for rule in rules}.values()))
        inherited.gaps.include(commands.gaps for commands in old)
        return inherited

    def start_at(self, time_ns: int | None, inputs: Iterable[Route[Any]]) -> None:
        """Have a new consumer skip the events before an event time, if there is one. Idempotent."""
        self.skip_rules = [rule for rule in self.skip_rules if not rule.is_start]
        if time_ns is not None:
            remote = [route.address for route in inputs if route.addr.site is not None]
            offset = ReaderOffset(since_ns=END_OF_TIME_NS)
            self.skip_rules.append(SkipRule(offset, time_ns, is_counted=True, awaited=remote))

    def expire_skip_rules(self, now_ns: int) -> None:
        """Record that the task has caught up. A `since` still applies until its inputs have reached it."""
        self.skip_rules = [
            rule for rule in self.skip_rules if rule.is_start and (rule.before_ns > now_ns or rule.awaited)
        ]

    def update_skip_rules(self, command: ConsumerCommand, processed: ReaderOffset | None = None) -> None:
        """Apply a seek or a rewind to the skip rules.

        :param processed: the offset of a stateless task, which need not read earlier events again
        """
        rules = self.skip_rules
        if command.time_ns is None:
            rules.clear()
        elif command.is_forward:
            rules.append(SkipRule(ReaderOffset(since_ns=command.end_ns), command.time_ns, is_counted=True))
        else:
            for rule in rules:
                rule.before_ns = min(rule.before_ns, command.time_ns)
            if processed is not None:
                rules.append(SkipRule(processed.copy(), command.time_ns))
        del rules[:-SKIP_RULES_MAX]


class _AppliedOfLevel3(msgspec.Struct, array_like=True):
    seek: CommandResult = CommandResult()
    request: str = ""
    letters: ChangedDeadLetters = ChangedDeadLetters()
    skip_rules: list[SkipRule] = []
    supersessions: _UnusedSupersessions = msgspec.field(default_factory=_UnusedSupersessions)
    gaps: GapRecordsOfLevel3 = msgspec.field(default_factory=GapRecordsOfLevel3)

    def upgraded(self) -> AppliedCommands:
        """Return them in the present form."""
        return AppliedCommands(
            self.seek, self.request, self.letters, self.skip_rules, self.supersessions, self.gaps.upgraded()
        )


_APPLIED: Final = VersionedCodec(
    "consumer.applied_commands",
    AppliedCommands,
    since=4,
    earlier=[EarlierShape(3, _AppliedOfLevel3, _AppliedOfLevel3.upgraded)],
)


def input_counts(offset: ReaderOffset, routes: Sequence[Route[Any]]) -> list[InputCount]:
    """Return how many events of each route an offset has passed.

    The voters have no count of a local route to compare with, so that has only the time of the offset.
    """
    at = offset.stream_offset.seq, max(offset.stream_offset.time_ns, offset.since_ns or 0)
    counts: list[InputCount] = []
    for route in routes:
        partition = offset.partitions.get(route.address)
        if route.local:
            times_ms = (ms for name, (_, ms) in offset.rows.items() if name.startswith(outbox_name(route)))
            counts.append(InputCount(route.address, time_ns=max(times_ms, default=0) * 10**6))
        elif (passed := offset.finished(route)) is None:
            counts.append(InputCount(route.address, partition=partition))
        else:
            counts.append(
                InputCount(route.address, passed.generation, passed.events, *at, partition=partition)
            )
    return counts


def moved(offset: ReaderOffset, command: ConsumerCommand) -> ReaderOffset:
    """Return the offset after a command.

    A forward seek never moves back. A seek to an event time also needs a `SkipRule`.
    """
    if not command.is_forward:
        return ReaderOffset(missed=offset.missed)
    if command.time_ns is not None or command.end_ns <= max(
        offset.stream_offset.time_ns, offset.since_ns or 0
    ):
        return offset
    return offset.skipped_to(command.end_ns)


def skipped_events(
    offset: ReaderOffset, routes: Sequence[Route[Any]], command: ConsumerCommand
) -> int | None:
    """Return how many events a command skips, or None if that is unknown."""
    if command.is_forward and command.time_ns is not None:
        return None
    if not command.is_forward or moved(offset, command) is offset:
        return 0
    passed = {count.route: count for count in input_counts(offset, routes)}
    skipped = 0
    for stored in command.stored:
        own = passed.get(stored.route)
        if own is None or own.events is None or not own.is_comparable_to(stored):
            return None
        skipped += max(0, (stored.events or 0) - own.events)
    return skipped if command.stored else None
