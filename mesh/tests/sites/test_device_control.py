"""A panel at one site controls a device at another, under closed rules."""

import asyncio

import pytest

import meshfold as mf
from meshfold.core import WriteBinding
from meshfold.core.errors import GrantDenied, TransportTimeout
from meshfold.core.writes import DeviceState
from meshfold.testing import SimulatedMesh, simulate

pytestmark = pytest.mark.slow

SETPOINT = WriteBinding.logical("kiln", "thermal", "setpoint", schema=mf.Schema.float())
REQUEST = SETPOINT.request.at_site("plant")
STATE = SETPOINT.state.at_site("plant")
RULES = """
roles.panel.calls = ["kiln/thermal/setpoint@plant"]
roles.panel.reads = ["kiln/thermal/setpoint@plant"]
nodes.panel = ["panel"]
"""


def test_write_requests_and_the_state_of_a_device_cross_a_link() -> None:
    applied: list[float] = []

    async def kiln_app(node: mf.Node, stop: asyncio.Event) -> None:
        async def apply(celsius: float) -> float:
            if celsius < 0:
                raise ValueError("the kiln cannot cool")
            applied.append(celsius)
            return min(celsius, 950.0)

        node.bridge.graph.writes.bind(SETPOINT).device(apply)
        node.bridge.share(SETPOINT.request)

    async def scenario(centre: SimulatedMesh) -> None:
        plant = await centre.add_site("plant", rules="")
        plant.allow_failures("cannot cool")
        await centre.link(plant, back=["kiln/thermal/setpoint"], options='serves = ["kiln/thermal/setpoint"]')
        kiln = await plant.start(kiln_app)
        panel, visitor = await centre.start("panel", "visitor")
        states: list[mf.Event[DeviceState[float, float]]] = []
        panel.bridge.graph.observe(STATE, states.append)
        panel.bridge.read(STATE)

        response = await panel.request(REQUEST, 990.0)
        assert (response.state, response.value) == ("reported", 950.0)
        await centre.until(lambda: states and states[-1].value.effective == 950.0)
        state = states[-1].value
        assert (state.desired, state.coherence, states[-1].site) == (990.0, ["COHERENCE_STABLE"], "plant")
        assert state.write == response.write

        with pytest.raises(GrantDenied):
            await visitor.request(REQUEST, 100.0)
        with pytest.raises(ValueError, match="cannot cool"):
            await panel.request(REQUEST, -5.0)
        await centre.until(lambda: "cannot cool" in (states[-1].value.error or ""))

        # The state waits for the end of an outage, and a request does not.
        with centre.disconnect("relay"):
            with pytest.raises(TransportTimeout):
                await panel.request(REQUEST, 200.0, timeout=2)
            await kiln.request(SETPOINT.request, 300.0)
            await centre.advance(2)
            await plant.stop(kiln)
        await centre.until(lambda: states[-1].value.effective == 300.0)
        assert applied == [990.0, 300.0]
        assert (await panel.latest(STATE))[None].value == states[-1].value
        requests = {event.value.write: event.value.desired for event in await panel.history(STATE)}
        assert [value for value in requests.values() if value is not None] == [990.0, -5.0, 300.0]

    simulate(scenario, rules=RULES)
