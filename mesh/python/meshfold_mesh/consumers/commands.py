"""Applies an operator's commands to a checkpoint, for all kinds of consumers.

This module uses no network and no clock.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from meshfold_core.model.route import Route
from meshfold_core.record_codec import Codec
from meshfold_mesh.log import ReaderOffset
from meshfold_mesh.protocol.consumers import ChangedDeadLetters, CommandResult, ConsumerCommand, InputCount

__all__ = ("AppliedCommands", "input_counts", "moved", "skipped_events")

_PART: Final = "commands"


class AppliedCommands(msgspec.Struct, array_like=True):
    """The most recent commands. They are saved with their effects, so each is applied exactly once."""

    seek: CommandResult = CommandResult()
    #: The last dead-letter request, and its response.
    request: str = ""
    letters: ChangedDeadLetters = ChangedDeadLetters()
    #: For a pipeline: how far it had read before a backward seek, by the broker's clock.
    moved_back_from_ns: int = 0

    @classmethod
    def of(cls, saved: Mapping[str, bytes]) -> AppliedCommands:
        """Read the applied commands from the parts of a checkpoint."""
        return _APPLIED.decode(saved[_PART]) if _PART in saved else cls()

    @property
    def parts(self) -> dict[str, bytes]:
        """Its contribution to the next checkpoint."""
        return {_PART: _APPLIED.encode(self)} if self.seek.id or self.request else {}


_APPLIED: Final = Codec("consumer.applied_commands", AppliedCommands)


def input_counts(offset: ReaderOffset, routes: Sequence[Route[Any]]) -> list[InputCount]:
    """Return how many events of each route an offset has passed."""
    counts = ((route.address, offset.finished(route)) for route in routes)
    at = offset.stream_offset.seq, max(offset.stream_offset.time_ns, offset.since_ns or 0)
    return [
        InputCount(address) if passed is None else InputCount(address, passed.generation, passed.events, *at)
        for address, passed in counts
    ]


def moved(offset: ReaderOffset, command: ConsumerCommand) -> ReaderOffset | None:
    """Return the offset after a command, or None for the offset of a new consumer.

    A backward seek never moves forward, and a forward seek never moves back.
    """
    if command.action == "reset":
        return None
    if command.action == "seek_backward":
        return offset.moved_back(command.since_ns)
    if command.since_ns <= max(offset.stream_offset.time_ns, offset.since_ns or 0):
        return offset
    return offset.skipped_to(command.since_ns)


def skipped_events(
    offset: ReaderOffset, routes: Sequence[Route[Any]], command: ConsumerCommand
) -> int | None:
    """Return how many events a command skips, or None if that is unknown."""
    if not command.is_forward or moved(offset, command) is offset:
        return 0
    passed = {count.route: count for count in input_counts(offset, routes)}
    skipped = 0
    for stored in command.stored:
        own = passed.get(stored.route)
        if own is None or own.events is None or own.generation not in ("", stored.generation):
            return None
        skipped += max(0, (stored.events or 0) - own.events)
    return skipped if command.stored else None
