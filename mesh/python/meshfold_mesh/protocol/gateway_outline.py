"""The query for the parts of the gateway file that a node runs. It reveals none of their settings."""

from typing import Final

from meshfold_mesh.protocol.access import Access, HoldsAnyGrant
from meshfold_mesh.protocol.call import Call, Empty, Record
from meshfold_mesh.protocol.field_types import Name

__all__ = ("GATEWAY_OUTLINE", "ConnectorOutline", "GatewayOutline", "RunningGateway")


class ConnectorOutline(Record, frozen=True):
    """A source or a sink: its kind of connector, and the name of its route in the file."""

    use: Name
    route: Name


class GatewayOutline(Record, frozen=True, kw_only=True):
    """The parts of a gateway file, by their names in it."""

    name: Name
    #: the text of each route
    routes: dict[Name, Name]
    sources: dict[Name, ConnectorOutline]
    sinks: dict[Name, ConnectorOutline]
    #: the template of each actor. It is empty for a network
    actors: dict[Name, Name]
    #: each end is the name of a route, or `ACTOR.PORT`
    connections: list[tuple[Name, Name]]

    def limited_to(self, visible: set[str]) -> GatewayOutline:
        """Return the outline with only the routes of these names, and with their sources and sinks."""
        hidden = self.routes.keys() - visible
        return GatewayOutline(
            name=self.name,
            routes={name: text for name, text in self.routes.items() if name in visible},
            sources={name: source for name, source in self.sources.items() if source.route in visible},
            sinks={name: sink for name, sink in self.sinks.items() if sink.route in visible},
            actors=self.actors,
            connections=[ends for ends in self.connections if hidden.isdisjoint(ends)],
        )


class RunningGateway(Record, frozen=True):
    """None if the node runs no gateway file, or the sender may see none of its routes."""

    outline: GatewayOutline | None


GATEWAY_OUTLINE: Final = Call(
    "gateway_outline",
    Empty,
    RunningGateway,
    answered_by="node",
    timeout_s=5.0,
    repeatable=True,
    changes_mesh=False,
    access=Access(HoldsAnyGrant("query this mesh"), scope="The response has only what the sender may read"),
)
