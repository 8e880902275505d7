"""Completes what a task reports with what the voters know. This module uses no network and no clock."""

from collections.abc import Sequence
from typing import Final

import msgspec

from meshfold_mesh.protocol.consumers import ConsumerCommand, InputCount
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.protocol.supersessions import STATE_ID_BYTES
from meshfold_mesh.voter.store.catalog.store_catalog import TaskRecord

__all__ = ("continued", "stored_count")

#: The state ids of one task that a rewind supersedes. It gets a new one with each rewind or lost checkpoint.
STATE_IDS_MAX: Final = 64


def continued(
    known: TaskRecord, record: TaskRecord, command: ConsumerCommand | None, replaced: Sequence[bytes]
) -> TaskRecord:
    """Return a new record with what the last one has remembered of its task.

    :param command: the one that is pending
    :param replaced: the tags of the nodes whose results a rewind of the task would compute again
    """
    progress = record.progress
    state_ids = known.state_ids
    inherited = known.inherited_states
    if known.producer != record.producer and bytes.fromhex(known.node_id) in replaced:
        inherited = (*inherited, *(known.producer + state_id for state_id in state_ids))
        state_ids = ()
    if len(progress.state_id) == STATE_ID_BYTES:
        state_ids = (*(other for other in state_ids if other != progress.state_id), progress.state_id)
    is_requested = command is not None and not command.is_forward
    is_pending = command is not None and command.id != progress.command.id
    may_supersede = (is_requested and is_pending) or (
        progress.is_recomputing and (is_requested or known.may_supersede)
    )
    return msgspec.structs.replace(
        record,
        state_ids=state_ids[-STATE_IDS_MAX:],
        may_supersede=may_supersede,
        resume=record.resume or (known.resume if known.node_id == record.node_id else b""),
        inherited_states=inherited[-STATE_IDS_MAX:],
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
