"""Describes a plan for the diagram of the console."""

from meshfold_connectors.gateway.plan import Plan
from meshfold_mesh.protocol.gateway_outline import ConnectorOutline, GatewayOutline

__all__ = ("outline_of",)


def outline_of(plan: Plan) -> GatewayOutline:
    """Return the parts of a plan without their settings."""
    document = plan.document
    network = document.network
    return GatewayOutline(
        name=network.name,
        routes={name: route.text for name, route in plan.routes.items()},
        sources={name: ConnectorOutline(entry.use, entry.into) for name, entry in document.sources.items()},
        sinks={name: ConnectorOutline(entry.use, entry.of) for name, entry in document.sinks.items()},
        actors={name: actor.use for name, actor in network.actors.items()},
        connections=[
            (network.exposed.get(link.source, link.source), network.exposed.get(link.sink, link.sink))
            for link in network.connections
        ],
    )
