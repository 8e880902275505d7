"""Completes what a task reports with what the voters know. This module uses no network and no clock."""

from collections.abc import Sequence
from typing import Final

import msgspec

from meshfold_mesh.protocol.consumers import ConsumerCommand, InputCount
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.voter.store.catalog.store_catalog import TaskRecord

__all__ = ("continued", "stored_count")

#: The predecessors of one task that are remembered.
PRODUCERS_MAX: Final = 64


def continued(
    known: TaskRecord, record: TaskRecord, command: ConsumerCommand | None, replaced: Sequence[bytes]
) -> TaskRecord:
    """Return a new record with what the last one has remembered of its task.

    :param command: the one that is pending
    :param replaced: the tags of the nodes whose results a rewind of the task would compute again
    """
    progress = record.progress
    earlier = known.earlier_producers
    if known.producer != record.producer and bytes.fromhex(known.node_id) in replaced:
        earlier = (*earlier, known.producer)
    is_requested = command is not None and not command.is_forward
    is_pending = command is not None and command.id != progress.command.id
    may_supersede = (is_requested and is_pending) or (
        progress.is_recomputing and (is_requested or known.may_supersede)
    )
    return msgspec.structs.replace(
        record,
        may_supersede=may_supersede,
        resume=record.resume or (known.resume if known.node_id == record.node_id else b""),
        earlier_producers=earlier[-PRODUCERS_MAX:],
    )


def stored_count(passed: InputCount, state: RouteState) -> InputCount:
    """Return the stored events of a task's input."""
    return InputCount(
        passed.route,
        state.generation,
        state.expired_events + state.events,
        expired=state.expired_events,
        has_uncounted_expiry=state.has_uncounted_expiry,
        lost=state.lost_events,
        partition=passed.partition,
    )
