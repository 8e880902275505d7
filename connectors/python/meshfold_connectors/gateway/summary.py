"""What a gateway reads and writes, for people."""

from meshfold_connectors.gateway.plan import Plan

__all__ = ("summary_of",)


def summary_of(plan: Plan) -> list[str]:
    """Return a line for each source and sink, and for the routes that the actors read and write."""

    def route_text(name: str) -> str:
        route = plan.routes[name]
        return route.text + (" (local)" if route.local else "")

    def connector_text(name: str, use: str) -> str:
        reaches = getattr(plan.connectors[name].connector, "reaches", ())
        return " ".join([use, *dict.fromkeys(target for _, target in reaches)])

    lines = [
        f"source {name} reads {connector_text(name, entry.use)} into {route_text(entry.into)}"
        for name, entry in plan.document.sources.items()
    ]
    read = dict.fromkeys(link.source for link in plan.links if link.source in plan.routes)
    written = dict.fromkeys(link.sink for link in plan.links if link.sink in plan.routes)
    lines += [
        f"network {plan.network.name} {verb} {', '.join(map(route_text, names))}"
        for verb, names in (("reads", read), ("writes", written))
        if names
    ]
    return lines + [
        f"sink {name} writes {route_text(entry.of)} to {connector_text(name, entry.use)}"
        for name, entry in plan.document.sinks.items()
    ]
