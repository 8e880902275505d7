"""The declarations of a network, and the edits that change them."""

import copy
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from meshfold_actors.design.member import Member, another, make_member, settings_of
from meshfold_actors.design.topology import Topology
from meshfold_actors.names import check_name, check_type, unknown
from meshfold_actors.ports import In, Out, Var
from meshfold_actors.spec import ActorSpec, ConnectionSpec, InitialSpec, NetworkSpec
from meshfold_core.errors import QueueFull, WiringError
from meshfold_core.model.policy import FlowPolicy

if TYPE_CHECKING:
    from meshfold_actors.effects import Effects
    from meshfold_core.schema import Schema

__all__ = ("EVENTS_MAX", "Design", "Use")

#: The maximum number of events that may be buffered for a network.
EVENTS_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class Use:
    """What was passed to `Network.add`. The source of a subgraph is a `Design` that nobody changes."""

    source: object
    spec: ActorSpec
    types: Mapping[str, Schema[Any]]


class Design:
    """The declarations of a network, under their original names, and the topology derived from them.

    Methods that add a single item change nothing if they raise. Make all other edits on a `copy`.
    """

    def __init__(self, name: str, effects: Effects | None) -> None:
        self.name = name
        self.topology = Topology(name)
        self.properties: dict[str, Any] = {}
        self._effects = effects
        self._actors: dict[str, tuple[Use, Member | Design]] = {}
        self._connections: list[ConnectionSpec] = []
        self._exposed: dict[str, str] = {}
        self._parameters: dict[str, tuple[str, ...]] = {}
        self._initial: list[InitialSpec] = []
        self._groups: dict[str, tuple[str, ...]] = {}
        self._notes: dict[str, str] = {}

    def copy(self) -> Design:
        """Return a design with the same actors that can be edited without changing this one."""
        made = copy.copy(self)
        vars(made).update(
            {name: part.copy() for name, part in vars(self).items() if isinstance(part, dict | list)}
        )
        made._rebuild()
        return made

    def describe(self) -> NetworkSpec:
        """Return the declarations as plain data."""
        return NetworkSpec(
            name=self.name,
            actors={name: use.spec for name, (use, _) in self._actors.items()},
            connections=tuple(self._connections),
            exposed=dict(self._exposed),
            parameters=dict(self._parameters),
            initial=tuple(self._initial),
            groups=dict(self._groups),
            notes=dict(self._notes),
            properties=dict(self.properties),
        )

    # Adding. These methods raise the errors of those of `Network`.

    def add(self, name: str, use: Use) -> None:
        """Add an actor or a subgraph."""
        check_name(self.name, "an actor", name, self._actors)
        made = self._make(name, use)
        if isinstance(made, Design):
            _place(Topology(self.name), name, made)
        _place(self.topology, name, made)
        self._actors[name] = (use, made)
        for full, member in _members(name, made).items():
            member.actor.added_as = f"{self.name}/{full}"

    def connect(self, connection: ConnectionSpec) -> None:
        """Add a connection."""
        check_type("durable", connection.durable, bool)
        if connection.flow is not None:
            check_type("flow", connection.flow, FlowPolicy)
        if connection.durable and connection.flow is not None:
            raise WiringError(
                "a durable connection has no flow policy", fix="omit flow=", item=connection.sink
            )
        if connection.queued and not connection.lossy and not connection.durable:
            raise WiringError(
                f"the connection to {connection.sink} is lossless, so it has no queue of its own",
                fix="give the input a capacity and run its actor in a thread, or use durable=True",
                item=connection.sink,
            )
        self.topology.connect(connection)
        self._connections.append(connection)

    def expose(self, name: str, port: str) -> None:
        """Give a port a second name."""
        check_name(self.name, "a port", name, self._exposed)
        self.topology.aliases[name] = self.topology.find(port)
        self._exposed[name] = self._exposed.get(port, port)

    def parameter(self, name: str, settings: tuple[str, ...]) -> None:
        """Declare a parameter that sets settings of actors."""
        check_name(self.name, "a parameter", name, self._parameters)
        self._check_settings(settings or ("",))
        self._parameters[name] = settings

    def publish(self, port: str, value: Any) -> None:
        """Add an initial event."""
        full = self.topology.find(port, In)
        r = self.topology.route(full)
        if len(self.topology.initial) >= EVENTS_MAX:
            raise QueueFull(
                f"{EVENTS_MAX} events wait for {self.name}",
                fix="start it first",
                route=r.text,
                capacity=EVENTS_MAX,
            )
        # The decoded copy stays as it is if the caller changes the value later.
        value = r.decode_value(r.encode_value(value))
        self.topology.initial.append((full, value))
        self._initial.append(InitialSpec(port=port, value=value))

    def group(self, name: str, actors: tuple[str, ...]) -> None:
        """Set the actors of a group."""
        check_type("the name of a group", name)
        for actor in actors:
            self.use_of(actor)
        self._groups[name] = actors
        if not actors:
            del self._groups[name]

    def note(self, about: str, text: str) -> None:
        """Set the note about an actor, a group or the network."""
        check_type("the name of an actor", about)
        check_type("a note", text)
        if about and about not in self._groups:
            self.use_of(about)
        self._notes[about] = text
        if not text:
            del self._notes[about]

    # Other edits

    def use_of(self, name: str) -> Use:
        """Return how an actor was added."""
        check_type("the name of an actor", name)
        if name not in self._actors:
            raise unknown("actor", name, self._actors)
        return self._actors[name][0]

    def disconnect(self, source: str, sink: str) -> None:
        """Remove a connection."""
        find = self.topology.find
        ends = find(source, Out), find(sink, In)
        rest = [link for link in self._connections if (find(link.source), find(link.sink)) != ends]
        if len(rest) == len(self._connections):
            raise unknown(
                "connection", f"{source} -> {sink}", [f"{link.source} -> {link.sink}" for link in rest]
            )
        self._connections = rest
        self._rebuild()

    def remove(self, name: str) -> None:
        """Remove an actor and everything that refers to it."""
        self.use_of(name)
        gone = {alias for alias, port in self._exposed.items() if port.partition(".")[0] == name}
        self._rename(lambda text: "" if text.partition(".")[0] == name else text, gone)

    def rename(self, name: str, to: str) -> None:
        """Give an actor another name."""
        self.use_of(name)
        check_name(self.name, "an actor", to, self._actors)
        self._rename(lambda text: to + text[len(name) :] if text.partition(".")[0] == name else text, set())

    def replace(self, name: str, use: Use) -> None:
        """Replace an actor. The new one takes over its state and queued events."""
        before = _members(name, self._actors[name][1])
        made = self._make(name, use)
        for full, member in _members(name, made).items():
            member.key = before.get(full, member).key
        self._actors[name] = (use, made)
        self._rebuild()
        self._check_settings(setting for settings in self._parameters.values() for setting in settings)

    def forget_routes(self, keep: Iterable[str]) -> None:
        """Let generic ports choose their schemas again, except these."""
        self.topology.routes = {port: self.topology.routes[port] for port in keep}
        self._rebuild()

    def take_over(self, other: Design) -> None:
        """Claim the instances of this design, and free those that only the other one has."""
        for member in other.topology.members.values():
            member.actor.added_as = ""
        for name, member in self.topology.members.items():
            member.actor.added_as = f"{self.name}/{name}"

    def _rename(self, new: Callable[[str], str], gone: set[str]) -> None:
        """Rewrite every reference to an actor with `new`, and remove those for which it returns "".

        :param gone: the exposed names that are removed
        """

        def port(text: str) -> str:
            return new(text) if "." in text else "" if text in gone else text

        def lists(named: dict[str, tuple[str, ...]]) -> dict[str, tuple[str, ...]]:
            return {
                name: rest for name, texts in named.items() if (rest := tuple(filter(None, map(new, texts))))
            }

        self._actors = {new(name): entry for name, entry in self._actors.items() if new(name)}
        links = (
            structs.replace(link, source=port(link.source), sink=port(link.sink))
            for link in self._connections
        )
        self._connections = [link for link in links if link.source and link.sink]
        self._exposed = {name: new(inner) for name, inner in self._exposed.items() if new(inner)}
        self._initial = [
            structs.replace(event, port=port(event.port)) for event in self._initial if port(event.port)
        ]
        self._parameters = lists(self._parameters)
        self._groups = lists(self._groups)
        self._notes = {
            new(about) if new(about) in self._actors else about: text
            for about, text in self._notes.items()
            if not about or new(about) in self._actors or about in self._groups
        }
        self._rebuild()

    def _rebuild(self) -> None:
        """Create the topology from the declarations.

        Generic ports whose routes are in use keep their schemas.
        """
        old = self.topology
        new = Topology(self.name)
        for name, (_, made) in self._actors.items():
            _place(new, name, made)
        new.aliases.update({name: new.find(port) for name, port in self._exposed.items()})
        earlier = {member.key: name for name, member in old.members.items()}
        for name, member in new.members.items():
            for own, port in member.ports.items():
                if isinstance(port.of, Var) and (
                    used := old.routes.get(f"{earlier.get(member.key, '')}.{own}")
                ):
                    new.generics.fix(f"{name}.{own}", used.schema)
                    new.route(f"{name}.{own}")
        for connection in self._connections:
            new.connect(connection)
        new.initial += [(new.find(event.port, In), event.value) for event in self._initial]
        self.topology = new

    def _check_settings(self, settings: Iterable[str]) -> None:
        for setting in settings:
            check_type("the name of a setting", setting)
            name, _, own = setting.partition(".")
            self.use_of(name)
            made = self._actors[name][1]
            known = [*made._parameters] if isinstance(made, Design) else settings_of(made.actor)
            if own not in known:
                raise unknown("setting", setting, [f"{name}.{field}" for field in known])

    # Subgraphs

    def _make(self, name: str, use: Use) -> Member | Design:
        if not isinstance(use.source, Design):
            return make_member(name, use.source, use.spec, use.types, self._effects)
        inner = use.source
        outer = use.spec
        if (outer.run, outer.workers, outer.parallel, outer.deadline) != (None, 1, 1, None):
            raise WiringError(
                f"{name} is a network", fix="set the run options on each of its actors instead", item=name
            )
        settings: dict[str, dict[str, Any]] = {}
        for parameter, value in outer.config.items():
            if parameter not in inner._parameters:
                raise unknown(
                    "parameter", f"{name}.{parameter}", [f"{name}.{known}" for known in inner._parameters]
                )
            for actor, _, own in (setting.partition(".") for setting in inner._parameters[parameter]):
                settings.setdefault(actor, {})[own] = value
        made = copy.copy(inner)
        made._actors = {}
        for actor, (given, _) in inner._actors.items():
            spec = structs.replace(
                given.spec,
                config={**given.spec.config, **settings.get(actor, {})},
                on=given.spec.on or outer.on,
                on_failure=given.spec.on_failure or outer.on_failure,
            )
            again = replace(given, source=another(given.source, f"{name}.{actor}"), spec=spec)
            made._actors[actor] = (again, self._make(f"{name}.{actor}", again))
        made._rebuild()
        for port, schema in use.types.items():
            actor, _, own = made.topology.find(port).rpartition(".")
            member = made.topology.members[actor]
            member.types = {**member.types, own: schema}
        return made


def _members(name: str, made: Member | Design) -> dict[str, Member]:
    """Return an actor, or those of a subgraph, by their full names."""
    if isinstance(made, Member):
        return {name: made}
    return {f"{name}.{inner}": member for inner, member in made.topology.members.items()}


def _place(topology: Topology, name: str, made: Member | Design) -> None:
    """Add an actor or a subgraph to a topology."""
    for full, member in _members(name, made).items():
        topology.add(full, member)
    if isinstance(made, Design):
        inner = made.topology
        topology.aliases.update(
            {f"{name}.{alias}": f"{name}.{port}" for alias, port in inner.aliases.items()}
        )
        for link in inner.connections.values():
            topology.connect(
                structs.replace(link, source=f"{name}.{link.source}", sink=f"{name}.{link.sink}")
            )
        topology.initial += [(f"{name}.{port}", value) for port, value in inner.initial]
