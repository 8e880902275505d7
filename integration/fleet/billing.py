"""The pipelines that the rehearsal adds to the fleet example. Each site bills its own stations."""

from typing import Any

import meshfold as mf

#: The cents for a litre. The office is at the centre.
tariffs = mf.route("office/flow/tariffs", int, retention="forever")
costs = mf.route("fleet/flow/costs", float, retention="30d")
revenue = mf.route("fleet/flow/revenue", float, retention="30d")


def bill(node: mf.Node, rollups: mf.Route[Any], table: mf.Route[int]) -> None:
    def build(graph: mf.Graph) -> None:
        litres = graph.pipe(rollups).key_by(mf.device).map(mf.field("litres"))
        litres.lookup_join(table, mf.value[0] * mf.value[1]).into(costs)

    node.pipeline("costs", failover=True, lease="10s")(build)


def add_up_all_sites(node: mf.Node) -> None:
    def build(graph: mf.Graph) -> None:
        cents = mf.route("fleet/flow/cents", float, layer="internal")
        for route in (costs, costs.at_site("*")):
            graph.pipe(route).into(cents)
        fleet = graph.pipe(cents).key_by(lambda _: "fleet")
        fleet.tumbling_window("10s", idle="5s", aggregate=mf.sum_()).into(revenue)

    node.pipeline("revenue", failover=True, lease="10s")(build)
