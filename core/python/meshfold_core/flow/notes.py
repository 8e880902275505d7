"""Python-side metadata that a graph stores with its edges."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from meshfold_core.kernel.edge import EdgeNote
from meshfold_native import notes

if TYPE_CHECKING:
    from meshfold_core.model.policy import FlowPolicy
    from meshfold_native import GraphBase

__all__ = ("FlowNote", "RemoteReader", "TapNote", "notes_of")


@dataclass(slots=True)
class FlowNote(EdgeNote):
    """The flow policy of an edge. None: the policy follows from how the edge was created."""

    policy: FlowPolicy | None = None


@dataclass(frozen=True, slots=True)
class RemoteReader:
    """A remote reader, as of its last report.

    :param window: the number of events that it could accept when it reported
    :param granted: the sequence number up to which events may be sent
    :param on_the_way: events that were sent but not reported yet
    :param waits: how often a sender had to wait for this reader
    """

    name: str
    window: int
    granted: int
    on_the_way: int
    available: int
    available_bytes: int | None
    waits: int


@dataclass(slots=True, kw_only=True)
class TapNote(FlowNote):
    """The note of a tap. `readers` returns the credit of its readers on other nodes."""

    readers: Callable[[], Iterable[RemoteReader]] | None = None


def notes_of[N](graph: GraphBase, kind: type[N]) -> dict[int, N]:
    """Return the notes of one type by the number of their edge, in the order the edges were created."""
    return {number: note for number, note in notes(graph).items() if isinstance(note, kind)}
