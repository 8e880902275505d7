"""The versions of a corrected reading or result, and who has made each, for `meshfold why`."""

from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from meshfold_core.concurrency.tasks import all_of
from meshfold_core.errors import MeshfoldError
from meshfold_core.history.gap import time_text
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.lineage import Cause
from meshfold_mesh.protocol.tokens import PARTY_PREFIX
from meshfold_mesh.route_lookup.routes import stored_route
from meshfold_ops.lookup.omissions import EVENTS_MAX

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("EventVersion", "find_versions", "version_lines")

#: The versions that are listed: the oldest, and the newest ones.
VERSIONS_MAX: Final = 16


class EventVersion(Record, frozen=True):
    """One version of a reading or a result."""

    event: str
    #: the node that has stored it, after the token for which it says that it has done so
    author: str
    #: its hybrid timestamp in ns, or None for the first version
    changed: int | None
    withdrawn: bool
    value: str | None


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
    del events[1 : 1 - VERSIONS_MAX]
    described = await all_of(node.diagnostics.why(event.id) for event in events)
    return [
        EventVersion(
            event.id,
            " through ".join([*(guard for guard in event.guards if _is_token(guard)), own.node]),
            min(event.version, 2**63 - 1) or None,
            event.withdrawn,
            None if event.withdrawn else own.value,
        )
        for event, own in zip(events, described, strict=True)
    ]


def _is_token(guard: str) -> bool:
    return guard.startswith(PARTY_PREFIX) and guard.isprintable() and " " not in guard


def version_lines(versions: Sequence[EventVersion]) -> list[str]:
    """Return a line for each version."""
    lines = ["versions, of which the last one counts:"] if versions else []
    for own in versions:
        what = "withdrawn" if own.withdrawn else "published" if own.changed is None else "replaced"
        when = "" if own.changed is None else f" at {time_text(own.changed)[:23]}Z"
        value = "" if own.value is None else f" = {own.value}"
        lines.append(f"  {what} by {own.author}{when}{value}  {own.event}")
    return lines
