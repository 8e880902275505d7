"""Plain-data descriptions of networks: their definitions, and the actors that result from them."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol

import msgspec

from meshfold_actors.actor import Actor, Run
from meshfold_core.model.failure_policy import Policy
from meshfold_core.model.policy import FlowPolicy

if TYPE_CHECKING:
    from meshfold_core.graph import Graph
    from meshfold_core.model.crossing import Crossing
    from meshfold_core.schema import Schema

__all__ = (
    "ActorInfo",
    "ActorSpec",
    "ConnectionSpec",
    "InitialSpec",
    "NetworkSpec",
    "NetworkTemplate",
    "Placement",
)


class _Spec(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    pass


class ActorSpec(_Spec, frozen=True, kw_only=True):
    """An actor as it was added. The fields are the parameters of `Network.add`.

    :param types: the descriptors of the schemas that were given for generic ports
    :param network: the content, if the actor is a network
    """

    use: str = ""
    config: dict[str, Any] = msgspec.field(default_factory=dict)
    run: Run | None = None
    workers: int = 1
    parallel: int = 1
    deadline: float | None = None
    on_failure: Policy | None = None
    on: str | None = None
    types: dict[str, dict[str, Any]] = msgspec.field(default_factory=dict)
    network: NetworkSpec | None = None


class ConnectionSpec(_Spec, frozen=True, kw_only=True):
    """A connection. The fields are the parameters of `Network.connect`."""

    source: str
    sink: str
    flow: FlowPolicy | None = None
    durable: bool = False

    @property
    def drops(self) -> bool:
        """Whether it has an overflow rule that drops events."""
        return self.flow is not None and self.flow.overflow not in (None, "block", "reject")

    @property
    def lossy(self) -> bool:
        """Whether it drops events instead of blocking the sender."""
        return self.drops or (self.flow is not None and self.flow.backpressure == "isolate")

    @property
    def queued(self) -> bool:
        """Whether it has a queue of its own, in memory or on disk."""
        return self.durable or self.drops or (self.flow is not None and self.flow.async_boundary == "queued")


class InitialSpec(_Spec, frozen=True, kw_only=True):
    """A value that was published on an input before its actor first ran."""

    port: str
    value: Any


class NetworkSpec(_Spec, frozen=True, kw_only=True):
    """Everything that was declared for a network. Created by `Network.describe`."""

    name: str
    actors: dict[str, ActorSpec] = msgspec.field(default_factory=dict)
    connections: tuple[ConnectionSpec, ...] = ()
    exposed: dict[str, str] = msgspec.field(default_factory=dict)
    parameters: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    initial: tuple[InitialSpec, ...] = ()
    groups: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    notes: dict[str, str] = msgspec.field(default_factory=dict)
    properties: dict[str, Any] = msgspec.field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ActorInfo:
    """An actor with the types of its ports. Created by `Network.actors`.

    :param name: its name; `outer.inner` in a subgraph
    :param on: the node that it is placed on
    """

    name: str
    use: str
    run: Run | Literal["native"]
    on: str | None
    inputs: Mapping[str, Schema[Any]]
    outputs: Mapping[str, Schema[Any]]
    actor: Actor


class Placement(Protocol):
    """Decides which actors of a network run in this process, and transports events to and from the rest."""

    def runs_here(self, on: str | None) -> bool:
        """Return whether an actor that was added with this `on` runs here."""
        ...

    def check(self, graph: Graph, network: str, crossings: Sequence[Crossing], stored: bool) -> None:
        """Raise if a network with these crossings cannot run. Changes nothing.

        :param stored: whether the network has a store
        """
        ...

    def prepare(self, crossings: Sequence[Crossing]) -> None:
        """Start sending on new crossings and stop receiving on removed ones. The old actors still run."""
        ...

    def open(self) -> None:
        """Start receiving on new crossings and stop sending on removed ones. The change is complete."""
        ...


@dataclass(frozen=True, slots=True)
class NetworkTemplate:
    """A subgraph of a pack, with its parameters. It can be added any number of times.

    :param use: its name in network files
    """

    spec: NetworkSpec
    use: str
    config: Mapping[str, Any] = field(default_factory=dict[str, Any])
