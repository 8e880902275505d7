"""The flattened actors and connections of a network, with its subgraphs expanded."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import msgspec

from meshfold_actors.design.generics import Generics
from meshfold_actors.names import actor_of, check_type, unknown
from meshfold_actors.ports import In, Out
from meshfold_core.errors import WiringError
from meshfold_core.model.route import Route, route

if TYPE_CHECKING:
    from meshfold_actors.design.member import Member
    from meshfold_actors.spec import ConnectionSpec
    from meshfold_core.schema import Schema

__all__ = ("Topology",)


class Topology:
    """Actors by their full names, and connections between their ports. It only grows, and is always valid."""

    def __init__(self, network: str) -> None:
        self._network = network
        self.members: dict[str, Member] = {}
        self.connections: dict[tuple[str, str], ConnectionSpec] = {}
        #: the port that each exposed name stands for
        self.aliases: dict[str, str] = {}
        #: initial events, as (port, value)
        self.initial: list[tuple[str, Any]] = []
        #: the routes that were handed out. Their schemas no longer change
        self.routes: dict[str, Route[Any]] = {}
        self.generics = Generics()
        self._leaving: dict[str, list[ConnectionSpec]] = {}
        self._fed: set[str] = set()
        self._schemas: dict[str, Schema[Any]] | None = None

    def add(self, name: str, member: Member) -> None:
        """Add an actor.

        :raises WiringError: if a name is too long for an address
        :raises SchemaMismatch: if a type that was given does not fit its port
        """
        self.generics.add(name, member)
        for own, port in member.ports.items():
            made = route(self._network, name, own, schema=port.schema)
            if port.of is port.schema:
                self.routes[f"{name}.{own}"] = made
            else:
                self.routes.pop(f"{name}.{own}", None)
        self.members[name] = member
        self._schemas = None

    def find(self, port: str, kind: type[In[Any] | Out[Any]] | None = None) -> str:
        """Return the full name of a port, which may be given by an exposed name.

        :raises WiringError: if there is no such port, or it is not of this kind
        """
        check_type("the name of a port", port)
        full = self.aliases.get(port, port)
        name, _, own = full.rpartition(".")
        member = self.members.get(name)
        declared = None if member is None else member.inputs.get(own) or member.outputs.get(own)
        if declared is None:
            ports = (f"{name}.{own}" for name, member in self.members.items() for own in member.ports)
            raise unknown("port", port, [*ports, *self.aliases])
        if kind is not None and not isinstance(declared, kind):
            wanted = "an input" if kind is In else "an output"
            raise WiringError(f"{port} is not {wanted}", fix="connect outputs to inputs", item=port)
        return full

    def connect(self, given: ConnectionSpec) -> None:
        """Add a connection. Raises the same errors as `Network.connect`."""
        source = self.find(given.source, Out)
        sink = self.find(given.sink, In)
        if (source, sink) in self.connections:
            raise WiringError(f"{source} is already connected to {sink}", fix="connect them once", item=sink)
        new = msgspec.structs.replace(given, source=source, sink=sink)
        self._reject_cycle(
            new,
            lambda link: not link.queued and self.members[actor_of(link.sink)].in_turn,
            "whose actors all run inline",
        )
        self._reject_cycle(
            new, lambda link: not link.lossy and not link.durable, "in which all could wait for credit"
        )
        self.generics.join(source, sink)
        self.connections[source, sink] = new
        self._schemas = None
        self._leaving.setdefault(actor_of(source), []).append(new)
        self._fed.add(actor_of(sink))

    def _reject_cycle(self, new: ConnectionSpec, counts: Callable[[ConnectionSpec], bool], why: str) -> None:
        first = actor_of(new.sink)
        last = actor_of(new.source)
        if not counts(new) or (last not in self._fed and first != last):
            return
        before = {first: last}
        following = deque([first])
        while following and last not in before:
            at = following.popleft()
            for reader in (actor_of(link.sink) for link in self._leaving.get(at, ()) if counts(link)):
                if reader not in before:
                    before[reader] = at
                    following.append(reader)
        if last in before:
            cycle = [last, before[last]]
            while cycle[-1] != last:
                cycle.append(before[cycle[-1]])
            raise WiringError(
                f"the connection {new.source} -> {new.sink} would close the cycle"
                f" {' -> '.join(reversed(cycle))}, {why}",
                fix='let one of its connections drop events, with flow=FlowPolicy(overflow="drop_newest"),'
                " or make it durable",
                item=new.sink,
            )

    def in_order(self) -> list[str]:
        """Return the names of all actors, producers before their readers as far as cycles allow."""
        seen: set[str] = set()
        finished: list[str] = []
        path: list[tuple[str, Iterator[str]]] = [("", reversed(self.members))]
        while path:
            reader = next((name for name in path[-1][1] if name not in seen), None)
            if reader is None:
                finished.append(path.pop()[0])
            else:
                seen.add(reader)
                path.append((reader, (actor_of(link.sink) for link in self._leaving.get(reader, ()))))
        return finished[::-1][1:]

    def schemas(self) -> dict[str, Schema[Any]]:
        """Return the schema that each port would have if the network started now.

        :raises SchemaMismatch: if an actor infers a schema that its reader cannot have
        """
        if self._schemas is None:
            self._schemas = self.generics.choose((name, self.members[name]) for name in self.in_order())
        return self._schemas

    def route(self, port: str) -> Route[Any]:
        """Return the route of a port by its full name. A generic port keeps this schema from now on."""
        if port not in self.routes:
            schema = self.generics.known(port) or self.schemas()[port]
            self.generics.fix(port, schema)
            name, _, own = port.rpartition(".")
            self.routes[port] = route(self._network, name, own, schema=schema)
        return self.routes[port]

    def wired(self) -> set[str]:
        """Return the ports that are connected, are exposed by the network itself, or have initial events."""
        exposed = (port for name, port in self.aliases.items() if "." not in name)
        return {
            *(port for ends in self.connections for port in ends),
            *exposed,
            *(port for port, _ in self.initial),
        }
