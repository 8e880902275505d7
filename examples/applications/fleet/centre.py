"""The fleet total and the alarms. Several nodes run this app, and one of them runs each pipeline."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

import meshfold as mf


@dataclass
class Rollup:
    litres: float
    lowest: float


rollups = mf.route("{station}/flow/rollups", Rollup, retention="30d")
totals = mf.route("fleet/flow/totals", float, retention="30d")
alarms = mf.route("fleet/alarms/low-flow", bool, retention="forever")
acknowledgements = mf.route("fleet/alarms/acknowledgements", str, retention="forever")
states = mf.route("fleet/alarms/states", str, retention="forever")

LOW_LITRES = 50
#: The next state of an alarm. One that clears by itself still needs an acknowledgement.
TRANSITIONS = {
    ("normal", "low"): "raised",
    ("raised", "acknowledge"): "acknowledged",
    ("raised", "recovered"): "cleared",
    ("acknowledged", "recovered"): "normal",
    ("cleared", "acknowledge"): "normal",
    ("cleared", "low"): "raised",
}


def next_state(state: str, trigger: str) -> str:
    return TRANSITIONS.get((state, trigger), state)


async def app(node: mf.Node, stop: asyncio.Event, inputs: Sequence[mf.Route[Rollup]] = (rollups,)) -> None:
    node.bridge.share(acknowledgements)  # declares the route, so that the page can publish on it

    litres = node.pipe(inputs[0]).union(*inputs[1:]).map(mf.field("litres"))
    fleet = litres.key_by(lambda _: "fleet").tumbling_window("10s", idle="5s", aggregate=mf.sum_())
    fleet.into(totals, name="totals", failover=True, lease="10s")

    @node.pipeline("alarms", failover=True, lease="10s")
    def watch(graph: mf.Graph) -> None:
        triggers = mf.route("fleet/alarms/triggers", str, layer="internal")
        for route in inputs:
            graph.pipe(route).key_by(mf.device).map(mf.field("lowest") < LOW_LITRES).distinct().into(alarms)
        graph.pipe(alarms).map(lambda is_low: "low" if is_low else "recovered").into(triggers)
        graph.pipe(acknowledgements).map(lambda _: "acknowledge").into(triggers)
        graph.pipe(triggers).scan(next_state, "normal").distinct().into(states)
