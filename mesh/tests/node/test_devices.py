"""The state of a device on other nodes, and what a failing, slow or restarted device does."""

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

import meshfold as mf
from meshfold.core import Graph, WriteBinding
from meshfold.core.errors import GrantDenied, Rejected, TransportTimeout, WiringError
from meshfold.core.writes import DeviceState, Shadow
from meshfold.mesh import LocalMesh
from meshfold.testing import SimulatedMesh

RULES = """
[roles.controller]
serves = ["valve/flow/open"]

[roles.panel]
calls = ["valve/flow/open"]
reads = ["valve/flow/open", "plc/>"]

[roles.wide]
serves = ["valve/>"]

[nodes]
controller = ["plc"]
panel = ["panel"]
wide = ["other"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]

OPENING = WriteBinding.logical("valve", "flow", "open", schema=mf.Schema.float("%"), report_within="3s")
LEVEL = mf.route("plc/tank/level", float)
WANTED = mf.route("panel/tank/wanted", float, retention="1d")
STABLE = "COHERENCE_STABLE"
PENDING = "COHERENCE_WRITE_PENDING"
STALE = "COHERENCE_STALE_REPORTED"
UNMATCHED = "COHERENCE_ECHO_UNMATCHED"


class Valve:
    """An app whose valve opens to at most 80. It is jammed at 95, and hangs at 99 until `released`."""

    shadow: Shadow[float, float]

    def __init__(self, kind: str = "plain") -> None:
        self.applied: list[float] = []
        self.released = False
        self.function: Callable[[float], Any] = self._plain if kind == "plain" else self._async

    def _move(self, percent: float) -> float:
        if percent == 95:
            raise OSError("the motor does not respond")
        if percent < 0:
            raise Rejected("it cannot be negative")
        self.applied.append(percent)
        return min(percent, 80.0)

    def _plain(self, percent: float) -> float:
        while percent == 99 and not self.released:
            threading.Event().wait(0.5)
        return self._move(percent)

    async def _async(self, percent: float) -> float:
        while percent == 99 and not self.released:  # noqa: ASYNC110 - the test sets it from outside
            await asyncio.sleep(0.5)
        return self._move(percent)

    async def app(self, node: mf.Node, stop: asyncio.Event) -> None:
        self.shadow = node.bridge.graph.writes.bind(OPENING)
        self.shadow.device(self.function)
        node.bridge.share(OPENING.request)


async def state_at(mesh: SimulatedMesh, node: mf.Node) -> DeviceState[float, float]:
    await mesh.advance("1s")
    return (await node.latest(OPENING.state))[None].value


async def summary_at(mesh: SimulatedMesh, node: mf.Node) -> tuple[Any, ...]:
    state = await state_at(mesh, node)
    return state.desired, state.reported, state.effective, *state.coherence


@pytest.mark.covers("M73")
@pytest.mark.parametrize("kind", ["plain", "async"])
async def test_a_panel_tells_a_jammed_device_from_a_clamped_or_turned_one(
    simulated_mesh: SimulatedMesh, kind: str
) -> None:
    mesh = simulated_mesh
    valve = Valve(kind)
    panel, _ = await mesh.start("panel", ("plc", valve.app))
    response = await panel.request(OPENING.request, 90.0)
    assert await state_at(mesh, panel) == DeviceState(90.0, 80.0, 80.0, [STABLE], None, response.write)

    with pytest.raises(OSError, match="the motor does not respond"):
        await panel.request(OPENING.request, 95.0)
    assert await summary_at(mesh, panel) == (95.0, 80.0, 80.0, STALE)
    assert (await state_at(mesh, panel)).error == "OSError: the motor does not respond"
    assert "the motor does not respond" in str((await mesh.status()).problems)

    await panel.request(OPENING.request, 70.0)
    with pytest.raises(Rejected, match="negative"):
        await panel.request(OPENING.request, -1.0)
    assert not (await mesh.status()).problems

    await panel.request(OPENING.request, 70.0)
    valve.shadow.report(20.0)
    valve.shadow.report(20.0)
    assert await summary_at(mesh, panel) == (70.0, 20.0, 70.0, UNMATCHED)
    states = [event.value for event in await panel.history(OPENING.state)]
    assert [state.desired for state in states if PENDING in state.coherence] == [90.0, 95.0, 70.0, -1.0, 70.0]
    assert [state.reported for state in states].count(20.0) == 1


@pytest.mark.covers("M70")
async def test_a_dashboard_starts_with_the_state_while_the_device_is_offline(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    panel, plc = await mesh.start("panel", ("plc", Valve().app))
    plc.bridge.share(OPENING.effective)
    await panel.request(OPENING.request, 90.0)
    await mesh.stop(plc)
    panel = await mesh.restart(panel)
    assert (await anext(panel.stream(OPENING.state))).value.effective == 80.0
    assert (await anext(panel.stream(OPENING.effective))).value == 80.0
    assert await summary_at(mesh, panel) == (90.0, 80.0, 80.0, STABLE)
    assert '"effective":80.0' in (await mesh.command("route latest valve/flow/open")).out.replace(" ", "")


@pytest.mark.covers("M70")
async def test_a_restart_shows_the_old_values_as_stale_and_repeats_no_request(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    valve = Valve("async")
    panel, plc = await mesh.start("panel", ("plc", valve.app))
    await panel.request(OPENING.request, 60.0)
    assert (await panel.request(OPENING.request, 99.0, timeout=1)).state == "taken"
    mesh.kill(plc)
    valve.released = True
    await mesh.restart("plc")
    assert await summary_at(mesh, panel) == (99.0, 60.0, 60.0, STALE)
    assert valve.shadow.state().desired is None
    valve.shadow.report(0.0)
    assert await summary_at(mesh, panel) == (None, 0.0, 0.0, STABLE)
    await mesh.restart("plc")
    with pytest.raises(OSError, match="motor"):
        await panel.request(OPENING.request, 95.0)
    assert await summary_at(mesh, panel) == (95.0, 0.0, 0.0, STALE)
    assert valve.applied == [60.0]


@pytest.mark.covers("M73")
async def test_a_function_that_hangs_becomes_stale_and_delays_only_its_own_requests(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    valve = Valve()
    panel, plc = await mesh.start("panel", ("plc", valve.app))
    levels = panel.stream(LEVEL)
    await panel.request(OPENING.request, 60.0)
    assert (await panel.request(OPENING.request, 99.0, timeout=1)).state == "taken"
    assert await summary_at(mesh, panel) == (99.0, 60.0, 60.0, PENDING)
    await mesh.advance("2s")
    assert await summary_at(mesh, panel) == (99.0, 60.0, 60.0, PENDING, STALE)
    await plc.publish(LEVEL, 1.5)
    assert (await anext(levels)).value == 1.5
    assert "has not returned within 3 s" in str((await mesh.status()).problems)

    with pytest.raises(TransportTimeout, match="was not applied") as caught:
        await panel.request(OPENING.request, 10.0)
    assert caught.value.fields["may_have_run"] is False
    waiting = panel.request(OPENING.request, 20.0)
    await mesh.advance("1s")
    valve.released = True
    assert (await waiting).value == 20.0
    assert valve.applied == [60.0, 99.0, 20.0]
    assert await summary_at(mesh, panel) == (20.0, 20.0, 20.0, STABLE)
    assert not (await mesh.status()).problems


async def test_a_slow_request_becomes_effective_although_a_newer_one_has_failed(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    valve = Valve()
    panel, _ = await mesh.start("panel", ("plc", valve.app))
    await panel.request(OPENING.request, 5.0)
    assert (await panel.request(OPENING.request, 99.0, timeout=1)).state == "taken"
    with pytest.raises(TransportTimeout, match="was not applied"):
        await panel.request(OPENING.request, 10.0, timeout=1)
    valve.released = True
    assert await summary_at(mesh, panel) == (10.0, 80.0, 80.0, STALE)


async def test_an_overdue_async_call_is_cancelled_only_for_a_newer_request(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    valve = Valve("async")
    panel, _ = await mesh.start("panel", ("plc", valve.app))
    hanging = panel.request(OPENING.request, 99.0, timeout=20)
    await mesh.advance("6s")
    assert (await state_at(mesh, panel)).error is None
    assert (await panel.request(OPENING.request, 20.0)).value == 20.0
    with pytest.raises(TimeoutError, match="has not responded within 3 s"):
        await hanging
    assert valve.applied == [20.0]


async def test_a_stopping_node_applies_the_last_request_of_its_app(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh

    async def app(node: mf.Node, stop: asyncio.Event) -> None:
        node.bridge.share(OPENING.request)
        shadow = node.bridge.graph.writes.bind(OPENING)
        shadow.device(lambda percent: threading.Event().wait(2) or percent)
        await stop.wait()
        shadow.request(0.0)

    panel, plc = await mesh.start("panel", ("plc", app))
    await mesh.stop(plc)
    assert await summary_at(mesh, panel) == (0.0, 0.0, 0.0, STABLE)


@pytest.mark.real_server("the node runs its event loop in a thread")
def test_an_async_device_is_declared_before_its_node_is_entered(mesh: LocalMesh) -> None:
    valve = Valve("async")
    node = mesh.node("valve")
    shadow = node.bridge.graph.writes.bind(OPENING)
    shadow.device(valve.function)
    shadow.request(10.0)
    node.bridge.share(OPENING.request)
    with mesh.node("hub"), node:
        assert node.request(OPENING.request, 90.0, timeout=60).result().value == 80.0
        assert node.latest(OPENING.state).result()[None].value.effective == 80.0
    assert valve.applied == [10.0, 90.0]


async def test_a_handler_drives_a_remote_device_and_a_pipeline_is_told_to_use_one(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    valve = Valve()
    panel, plc = await mesh.start("panel", ("plc", valve.app))

    def build(graph: Graph) -> None:
        graph.pipe(WANTED).into(OPENING.request)

    attempts: list[Callable[[], object]] = [
        lambda: panel.pipe(LEVEL).into(OPENING.request),
        lambda: panel.pipe(WANTED).into(OPENING.request),
        lambda: panel.pipe(WANTED).into(OPENING.request.at_site("oslo")),
        lambda: panel.pipeline("control")(build),
    ]
    for attempt in attempts:
        with pytest.raises(WiringError, match=r"valve/flow/open.*handler.*node\.request") as caught:
            attempt()
        assert "serves" not in str(caught.value)

    @panel.on(WANTED)
    async def drive(percent: float) -> None:
        await panel.request(OPENING.request, percent)

    await panel.publish(WANTED, 30.0)
    await mesh.until(lambda: valve.applied == [30.0])
    plc.pipe(LEVEL).into(OPENING.request)
    await plc.publish(LEVEL, 40.0)
    await mesh.until(lambda: valve.applied == [30.0, 40.0])


async def test_serves_with_a_wildcard_does_not_allow_publishing(simulated_mesh: SimulatedMesh) -> None:
    other, panel = await simulated_mesh.start("other", "panel")
    for node, verb in ((other, "publishes"), (panel, "serves")):
        node.bridge.graph.writes.bind(OPENING)
        with pytest.raises(GrantDenied, match=rf'{verb} = \["valve/flow/open"\]'):
            node.bridge.share(OPENING.request)
    with pytest.raises(TransportTimeout, match="no node that answered shares"):
        await panel.request(OPENING.request, 1.0)
