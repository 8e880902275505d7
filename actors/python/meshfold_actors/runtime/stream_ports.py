"""The ports of a network that carry byte streams. They stay installed while their actors are replaced.

An input `x` has two more routes. `x.opened` has an event for each stream, which starts a tick.
`x.left` has the ids of the streams that the actor no longer reads. Writers observe it, also on other nodes.
"""

import contextlib
from collections.abc import Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from meshfold_actors.names import actor_of
from meshfold_actors.streams.frames import BEGIN, Frame
from meshfold_actors.streams.receiver import Receiver
from meshfold_core.errors import DecodeError, MeshfoldError
from meshfold_core.kernel.kernel import hooks_of
from meshfold_core.model.crossing import FRAMES
from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.design.topology import Topology
    from meshfold_actors.streams.writer import StreamWriter
    from meshfold_core.graph import Graph
    from meshfold_core.kernel.edge import Edge
    from meshfold_core.model.event import Event

__all__ = ("StreamPorts", "readers_of")

#: How many frames wait in the engine, in front of the window of a receiver.
_QUEUE_FRAMES: Final = 16


class StreamPorts:
    """The receivers and the open writers of a network in this process. Ports have their full names."""

    def __init__(self, graph: Graph, network: str) -> None:
        self._graph = graph
        self._network = network
        self.receivers: dict[str, Receiver] = {}
        self._inputs: dict[str, tuple[Edge, Edge]] = {}
        self._readers: dict[str, set[str]] = {}
        self._listening: dict[str, Edge] = {}
        #: the open writers by their ids, with the readers that have not left
        self._writers: dict[str, tuple[StreamWriter, set[str]]] = {}

    def opened(self, port: str) -> Route[bytes]:
        """Return the route that starts the ticks of an input."""
        name, _, own = port.rpartition(".")
        return route(self._network, name, f"{own}.opened", schema=FRAMES)

    def left(self, port: str) -> Route[str]:
        """Return the route on which an input reports which streams it no longer reads."""
        name, _, own = port.rpartition(".")
        return route(self._network, name, f"{own}.left", schema=Schema.str())

    def change(self, topology: Topology, here: Mapping[str, Member]) -> None:
        """Install and remove inputs, so that they are those of the actors that run here.

        Call it between two turns.
        """
        inputs = [
            f"{name}.{own}"
            for name, member in here.items()
            for own, port in member.inputs.items()
            if port.streams
        ]
        for port in self._inputs.keys() - inputs:
            self.receivers.pop(port).close()
            for edge in self._inputs.pop(port):
                edge.close()
        for port in inputs:
            if port not in self._inputs:
                self._install(port, topology.route(port))
        self._readers = {port: readers for port, readers in readers_of(topology) if actor_of(port) in here}
        heard = {reader for readers in self._readers.values() for reader in readers}
        for port in self._listening.keys() - heard:
            self._listening.pop(port).close()
        for port in sorted(heard - self._listening.keys()):
            self._listening[port] = self._graph.observe(
                self.left(port), partial(self._hear, port), replay_latest=False
            )

    def abort_all(self) -> None:
        """Fail all in-flight streams, so that their ticks end."""
        for writer, _ in self._writers.copy().values():
            writer.unwanted = True
        for receiver in self.receivers.values():
            receiver.close()

    def add(self, port: str, writer: StreamWriter) -> None:
        """Register a writer, to be notified when all readers of its output have left."""
        self._writers[writer.id] = (writer, set(self._readers.get(port, ())))

    def remove(self, writer: StreamWriter) -> None:
        """Unregister a writer."""
        self._writers.pop(writer.id, None)

    def _install(self, port: str, frames: Route[bytes]) -> None:
        receiver = Receiver(frames.text, partial(self._tell, self.left(port)))
        hooks = hooks_of(self._graph)

        def receive(event: Event[bytes]) -> None:
            # The operator below counts the failure.
            with contextlib.suppress(DecodeError):
                receiver.put(Frame.decode(event.value))

        def opens(data: bytes) -> bool:
            is_first = receiver.opens(data)
            if is_first and hooks is not None:
                hooks.undo.append(partial(receiver.withdraw, data))
            return is_first

        first = self._graph.pipe(frames).filter(opens).map(_without_data)
        self._inputs[port] = (
            first.into(self.opened(port), name=f"{self._network}/{port}"),
            self._graph.observe(
                frames, receive, replay_latest=False, capacity=_QUEUE_FRAMES, overflow="block"
            ),
        )
        self.receivers[port] = receiver
        if hooks is not None:
            hooks.stream_routes |= {self.opened(port), self.left(port)}
            hooks.stream_queues.add(self._inputs[port][1].number)

    def _tell(self, left: Route[str], stream: bytes) -> None:
        # A writer that does not hear it writes to its end, and the receiver ignores those frames.
        with contextlib.suppress(MeshfoldError):
            self._graph.try_publish(left, stream.hex())

    def _hear(self, reader: str, event: Event[Any]) -> None:
        writer = self._writers.get(event.value)
        if writer is not None and reader in writer[1]:
            writer[1].remove(reader)
            writer[0].unwanted |= not writer[1]


def _without_data(data: bytes) -> bytes:
    """A route retains an event for each key, so the events that start ticks must be small."""
    frame = Frame.decode(data)
    return Frame(
        frame.kind, frame.stream, frame.index, frame.body[:1000] if frame.kind == BEGIN else b""
    ).encode()


def readers_of(topology: Topology) -> Iterator[tuple[str, set[str]]]:
    """Yield each `ByteStream` output with the `ByteStream` inputs that it reaches, even through templates.

    An output is omitted if it also reaches any other kind of reader, because such a reader never leaves.
    """
    outputs = [
        f"{name}.{own}"
        for name, member in topology.members.items()
        for own, port in member.outputs.items()
        if port.streams
    ]
    sinks: dict[str, list[str]] = {}
    for source, sink in topology.connections if outputs else ():
        sinks.setdefault(source, []).append(sink)
    exposed = {port for alias, port in topology.aliases.items() if "." not in alias}
    for output in outputs:
        readers: set[str] = set()
        reached = [output]
        others = False
        for sink in (sink for source in reached for sink in sinks.get(source, ())):
            name, _, own = sink.rpartition(".")
            member = topology.members[name]
            if member.inputs[own].streams:
                readers.add(sink)
                continue
            onward = [
                f"{name}.{out}"
                for out in member.outputs
                if topology.schemas()[f"{name}.{out}"].id == FRAMES.id
            ]
            others |= member.run != "native" or not onward
            reached += [port for port in onward if port not in reached]
        if not others and exposed.isdisjoint(reached):
            yield output, readers
