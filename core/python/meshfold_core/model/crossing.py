"""`Crossing`: what an actor network tells its placement about a connection between two nodes."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from meshfold_core.schema import Schema

if TYPE_CHECKING:
    from meshfold_core.model.route import Route

__all__ = ("FRAMES", "Crossing")

#: The schema of the ports that carry byte streams. Their events are large, so a placement queues only a few.
FRAMES: Final = Schema.bytes("byte-stream")


@dataclass(frozen=True, slots=True)
class Crossing:
    """A route that is written on one node and read on another.

    :param leaves: whether it is written here
    :param lossy: whether all connections from this route to other nodes may drop events
    :param durable: whether its events wait on disk, so that the sender does not wait for the reader
    :param reader: the node that reads it, if the connection is not lossy
    """

    route: Route[Any]
    leaves: bool
    lossy: bool
    durable: bool = False
    reader: str | None = None
