"""The versions of a corrected reading or result, who has made each, and from which other input."""

from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.history.gap import time_text
from meshfold_core.model.address import Address
from meshfold_core.model.event import Event
from meshfold_core.model.ids import event_id
from meshfold_core.model.registry import Taint
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.tokens import PARTY_PREFIX
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.lookup.event_line import input_line
from meshfold_ops.lookup.omissions import EVENTS_MAX

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("EventVersion", "find_versions", "version_lines")

#: The versions that are listed: the oldest, and the newest ones.
VERSIONS_MAX: Final = 16
#: The inputs that are listed for one version, of those that it has gained, and of those that it has lost.
INPUTS_MAX: Final = 4
#: The inputs of two versions that are compared.
COMPARED_MAX: Final = 1_000_000


class ChangedInputs(Record, frozen=True):
    """Inputs that only one of two versions of a result has."""

    events: list[Cause] = []
    omitted: int = 0


class EventVersion(Record, frozen=True):
    """One version of a reading or a result."""

    event: str
    #: the node that has stored it, after the token for which it says that it has done so
    author: str
    #: its hybrid timestamp in ns, or None for the first version
    changed: int | None
    withdrawn: bool
    value: str | None
    #: compared with the version before it. Both are empty for a reading, and if the inputs are not known
    added: ChangedInputs
    removed: ChangedInputs


async def find_versions(node: Node, cause: Cause) -> list[EventVersion]:
    """Return the stored versions of an event, oldest first. It is empty if none is a correction."""
    if not cause.stored or cause.route is None or cause.time is None:
        return []
    try:
        route = await stored_route(node, Address.parse(cause.route))
        past = await node.history(
            route, since=cause.time, until=cause.time + 1, key=cause.key, limit=EVENTS_MAX, replaced=True
        )
    except MeshfoldError:
        return []
    first = next((event.replaces for event in past if event.id == cause.event), None) or cause.event
    events = sorted((own for own in past if first in (own.id, own.replaces)), key=attrgetter("version", "id"))
    if not any(event.replaces for event in events):
        return []
    pairs = list(zip((None, *events), events, strict=False))
    del pairs[1 : 1 - VERSIONS_MAX]
    return await all_of(_describe(node, *pair) for pair in pairs)


async def _describe(node: Node, before: Event[Any] | None, event: Event[Any]) -> EventVersion:
    own = await node.diagnostics.why(event.id)
    added = removed = ChangedInputs()
    if before is not None and event.operator is not None:
        added = await _only_in(node, event, before)
        removed = await _only_in(node, before, event)
    return EventVersion(
        event.id,
        " through ".join([*(guard for guard in event.guards if _is_token(guard)), own.node]),
        min(event.version, 2**63 - 1) or None,
        event.withdrawn,
        None if event.withdrawn else own.value,
        added,
        removed,
    )


async def _only_in(node: Node, event: Event[Any], other: Event[Any]) -> ChangedInputs:
    """Return the inputs of a version that another one does not have."""
    # A withdrawal repeats the parents of its result.
    own, others = (set(() if it.withdrawn else it.parent_ranges) for it in (event, other))
    size = sum((last - first) // step + 1 for *_, first, last, step in own ^ others)
    if size > COMPARED_MAX or Taint.LINEAGE_TRUNCATED in (*event.taints, *other.taints):
        return ChangedInputs()
    inputs, shared = (
        {
            (producer, incarnation, tag, seq)
            for producer, incarnation, tag, first, last, step in ranges
            for seq in range(first, last + 1, step)
        }
        for ranges in (own - others, others - own)
    )
    inputs -= shared
    find = node.diagnostics.inspector.causes_at_this_site
    events = await all_of(find(event_id(*parts), 0) for parts in sorted(inputs)[:INPUTS_MAX])
    return ChangedInputs(events, len(inputs) - len(events))


def _is_token(guard: str) -> bool:
    return guard.startswith(PARTY_PREFIX) and guard.isprintable() and " " not in guard


def version_lines(versions: Sequence[EventVersion]) -> list[str]:
    """Return a line for each version, and for the inputs that have changed."""
    lines = ["versions, of which the last one counts:"] if versions else []
    for own in versions:
        what = "withdrawn" if own.withdrawn else "published" if own.changed is None else "replaced"
        when = "" if own.changed is None else f" at {time_text(own.changed)[:23]}Z"
        value = "" if own.value is None else f" = {own.value}"
        lines.append(f"  {what} by {own.author}{when}{value}  {own.event}")
        lines += (*_input_lines("with", own.added), *_input_lines("without", own.removed))
    return lines


def _input_lines(word: str, inputs: ChangedInputs) -> Iterator[str]:
    yield from (f"    {word} {input_line(event)}" for event in inputs.events)
    if inputs.omitted:
        yield f"    {word} {inputs.omitted} more"
