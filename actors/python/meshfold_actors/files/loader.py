"""The loader, which builds a network from a file's description.

It makes the same calls that a program would, so the same validation applies.
"""

from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from msgspec import structs

from meshfold_actors.files.document import schema_from, value_from
from meshfold_actors.files.placeholder import PLACEHOLDER, Placeholder
from meshfold_actors.files.syntax import located
from meshfold_actors.names import unknown
from meshfold_core.errors import MeshfoldError, WiringError

if TYPE_CHECKING:
    from meshfold_actors.actor import Blueprint
    from meshfold_actors.spec import ActorSpec, NetworkSpec, NetworkTemplate
    from meshfold_core.model.policy import FlowPolicy
    from meshfold_core.model.route import Route

__all__ = ("Loader", "NetworkBuilder", "PackSource")


class PackSource(Protocol):
    """Finds the templates of packs. `meshfold.ops.packs.Packs` is one."""

    def template(self, name: str, /) -> Blueprint | NetworkTemplate:
        """Return the template with a name such as `vision@2/resize`."""
        ...


class NetworkBuilder(Protocol):
    """The methods of `Network` that declare something."""

    @property
    def properties(self) -> dict[str, Any]: ...

    @property
    def add(self) -> Callable[..., None]: ...

    def connect(
        self, source: str, sink: str, *, flow: FlowPolicy | None = None, durable: bool = False
    ) -> None: ...

    def expose(self, name: str, port: str) -> None: ...

    def parameter(self, name: str, *settings: str) -> None: ...

    def group(self, name: str, actors: Iterable[str]) -> None: ...

    def note(self, about: str, text: str) -> None: ...

    def publish(self, port: str, value: Any) -> None: ...

    def route(self, port: str) -> Route[Any]: ...


@dataclass(frozen=True, slots=True)
class Loader:
    """Finds what `use` names, and declares networks.

    :param empty: returns a new network with a name, for a subgraph
    :param errors: a list that gets all errors. None: the first one is raised
    """

    empty: Callable[[str], NetworkBuilder]
    actors: Mapping[str, object] = field(default_factory=dict[str, object])
    packs: PackSource | None = None
    errors: list[MeshfoldError] | None = None

    def declare(self, net: NetworkBuilder, spec: NetworkSpec, where: str) -> None:
        """Declare everything in an empty network. Errors get their path in the file, after `where`."""
        # References to an actor that could not be added are skipped, so that one mistake produces one error.
        broken = set(spec.actors)
        for name, actor in spec.actors.items():
            inner = (
                None
                if actor.network is None
                else self._subgraph(actor.network, f"{where}actors.{name}.network.")
            )
            with self._at(f"{where}actors.{name:.100}"):
                self.add(net, name, actor, inner)
                broken.remove(name)
        broken |= {name for name, port in spec.exposed.items() if port.partition(".")[0] in broken}

        def step(
            path: str, about: Iterable[str], call: Callable[..., object], *given: Any, **options: Any
        ) -> None:
            if broken.isdisjoint(name.partition(".")[0] for name in about):
                with self._at(f"{where}{path:.200}"):
                    call(*given, **options)

        for name, port in spec.exposed.items():
            step(f"exposed.{name}", [port], net.expose, name, port)
        for at, link in enumerate(spec.connections):
            step(f"connections[{at}]", [link.source, link.sink], net.connect, **structs.asdict(link))
        for name, settings in spec.parameters.items():
            step(f"parameters.{name}", settings, net.parameter, name, *settings)
        for name, members in spec.groups.items():
            step(f"groups.{name}", members, net.group, name, members)
        for about, text in spec.notes.items():
            step(f"notes.{about}", [about, *spec.groups.get(about, ())], net.note, about, text)
        net.properties.update(spec.properties)
        for at, event in enumerate(spec.initial):
            step(f"initial[{at}]", [event.port], _publish, net, event.port, event.value)

    def add(
        self, net: NetworkBuilder, name: str, actor: ActorSpec, inner: NetworkBuilder | None = None
    ) -> None:
        """Add one actor."""
        options = structs.asdict(actor) | {
            "types": {port: schema_from(kind) for port, kind in actor.types.items()}
        }
        del options["network"]
        net.add(name, self._find(actor) if inner is None else inner, **options)

    def _subgraph(self, spec: NetworkSpec, where: str) -> NetworkBuilder:
        inner = self.empty(spec.name)
        self.declare(inner, spec, where)
        return inner

    def _find(self, actor: ActorSpec) -> object:
        from meshfold_actors.templates import template, template_names

        if actor.use in self.actors:
            return self.actors[actor.use]
        if actor.use == PLACEHOLDER:
            return Placeholder
        if "/" in actor.use:
            if self.packs is None:
                raise WiringError(
                    f"{actor.use:.100} is a template of a pack", fix="pass packs=", item=actor.use
                )
            return self.packs.template(actor.use)
        names = template_names()
        if actor.use not in names:
            error = unknown("template or actor", actor.use, [*names, *self.actors])
            near = f"{error.fix} If not, " if error.fix.endswith("?") else ""
            raise WiringError(
                error.what, fix=f"{near}pass your own actors with actors= or --actors", item=actor.use
            )
        return template(actor.use, **actor.config)

    @contextmanager
    def _at(self, where: str) -> Generator[None]:
        try:
            yield
        except MeshfoldError as error:
            if self.errors is None:
                raise located(error, where) from error.__cause__
            self.errors.append(located(error, where))


def _publish(net: NetworkBuilder, port: str, plain: Any) -> None:
    net.publish(port, value_from(plain, net.route(port).schema, port))
