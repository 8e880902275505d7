"""Decides whether the author of a stored batch may make its corrections.

A producer may correct its own events. Any other author proves its right by the producer id of the batch:

| the author | its producer id |
|---|---|
| has `corrects` for the route | is in the group of the correctors |
| replaces the producer, or is a replica of the same member | is in the group of that producer's successors |
| rewinds a pipeline that has had the producer | likewise |
| runs a task whose results a predecessor has published | has that task's seed |
| may use the producer id of the first version | has the seed of that as its incarnation |

Only the group of the erasers may erase readings, so that no thief can hide what it has replaced.

Readers have already checked that the signer belonged to the group when the batch was stored, so a correction
stays valid after its author has lost the permission.
"""

from typing import Any, Final

from meshfold_core.errors import DecodeError
from meshfold_core.model.event import Event
from meshfold_core.model.ids import parse_event_id
from meshfold_core.model.versions import is_erasure
from meshfold_mesh.base.producer_keys import group_of, tags_of
from meshfold_mesh.delivery.batch import Batch
from meshfold_mesh.durable.entry import ProducerId
from meshfold_mesh.protocol.producer_groups import CORRECTORS, ERASERS, group_id, successors_of
from meshfold_mesh.protocol.succession import replaced_tags
from meshfold_native import batch_corrections, batch_events
from meshfold_security import Identity

__all__ = ("has_forbidden_correction",)

#: A version is at most this much later than its storage. Every clock fits, and a later one always exists.
VERSION_AHEAD_NS: Final = 2**63


def has_forbidden_correction(batch: Batch, author: Identity, fingerprint: str) -> bool:
    """Return whether a batch of events has a correction that its author may not make.

    :param fingerprint: that of the mesh in which it was published
    """
    try:
        if not (corrections := batch_corrections(batch.meta)):
            return False
        indices = [index for index, _ in corrections]
        events = batch_events(
            batch.route, batch.meta, None, batch.producer, batch.incarnation, (), None, indices
        )
    except DecodeError:
        # Its reader rejects it.
        return False
    if any(event.version > batch.stored_ns + VERSION_AHEAD_NS for event in events):
        return True
    group = group_of(batch.seed)
    if group == group_id(fingerprint, ERASERS):
        return not all(_is_reading(event) and is_erasure(event) for event in events)
    if any(is_erasure(event) and event.operator is None for event in events):
        return True
    if group == group_id(fingerprint, CORRECTORS):
        return not all(_is_reading(event) and not is_erasure(event) for event in events)
    own = {batch.producer}
    if batch.seed:
        own.add(ProducerId(batch.incarnation, b"", group).producer(batch.sender))
        if not group:
            own.update(map(ProducerId(tags_of(batch.seed)[0], b"").producer, replaced_tags(author)))
    others = {parse_event_id(event.replaces)[0] for event in events if event.replaces is not None} - own
    return any(group != group_id(fingerprint, successors_of(producer)) for producer in others)


def _is_reading(event: Event[Any]) -> bool:
    return event.replaces is not None and event.result_id is None
