"""The routes of a network that cross between this node and others."""

from collections.abc import Container, Iterator
from typing import TYPE_CHECKING

from meshfold_actors.names import actor_of
from meshfold_actors.runtime.stream_ports import StreamPorts, readers_of
from meshfold_core.errors import WiringError
from meshfold_core.model.crossing import Crossing

if TYPE_CHECKING:
    from meshfold_actors.design.topology import Topology

__all__ = ("crossings",)


def crossings(topology: Topology, here: Container[str], streams: StreamPorts) -> Iterator[Crossing]:
    """Yield a crossing for each connection with exactly one local end.

    A remote byte-stream reader also gets a crossing for its return path.

    :raises WiringError: if only one end of a connection is placed
    """
    lossless = {
        link.source
        for link in topology.connections.values()
        if not link.lossy
        and topology.members[actor_of(link.source)].spec.on != topology.members[actor_of(link.sink)].spec.on
    }
    for link in topology.connections.values():
        start = actor_of(link.source)
        end = actor_of(link.sink)
        if (topology.members[start].spec.on is None) != (topology.members[end].spec.on is None):
            raise WiringError(
                f"only one end of {link.source} -> {link.sink} is placed on a node",
                fix="give both actors an `on`",
                item=link.sink,
            )
        if (start in here) != (end in here):
            yield Crossing(
                topology.route(link.source),
                start in here,
                link.source not in lossless,
                link.durable,
                None if link.lossy else topology.members[end].spec.on,
            )
    for output, readers in readers_of(topology):
        for reader in sorted(readers):
            if (actor_of(output) in here) != (actor_of(reader) in here):
                yield Crossing(streams.left(reader), actor_of(reader) in here, lossy=True)
