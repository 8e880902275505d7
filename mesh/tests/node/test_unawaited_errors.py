"""An error that nobody waits for is logged, at the latest when the node closes."""

import asyncio
from dataclasses import make_dataclass

import pytest

import meshfold as mf
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import LocalMesh
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

LITRES = mf.route("edge/tank/litres", int, retention="7d")


@pytest.mark.parametrize("linger", [None, "1m"])
async def test_a_rejected_schema_is_logged(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture, linger: str | None
) -> None:
    for field in ("litres", "gallons"):
        assert not caplog.text
        level = make_dataclass("Level", [(field, int)])
        edge = await simulated_mesh.start("edge")
        await edge.publish(mf.route("edge/tank/level", level, retention="1d", linger=linger), level(1))
        await simulated_mesh.stop(edge)
    assert "schema" in caplog.text


async def test_an_exceeded_quota_is_logged(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    edge = await simulated_mesh.start("edge")
    await edge.publish(LITRES, 1, until="broker")
    await simulated_mesh.command("store quota edge 1B")
    edge = await simulated_mesh.restart("edge")
    await edge.publish(LITRES, 2)
    await simulated_mesh.stop(edge)
    assert "quota" in caplog.text


@pytest.mark.soak_variants
@pytest.mark.parametrize("in_loop", [False, True])
@pytest.mark.parametrize("use", ["dropped", "kept", "awaited"])
async def test_the_error_of_a_reply_is_either_raised_or_logged_once(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture, use: str, in_loop: bool
) -> None:
    replies = []

    async def publish(node: mf.Node, stop: object = None) -> None:
        replies.extend([node.publish(LITRES, 1, until="processed", timeout=1) for _ in range(3)])
        if use == "dropped":
            replies.clear()
        await asyncio.sleep(2)
        while use == "awaited" and replies:
            with pytest.raises(MeshfoldError):
                await replies.pop()

    edge = await simulated_mesh.start(("edge", publish) if in_loop else "edge")
    await (simulated_mesh.advance(3) if in_loop else publish(edge))
    assert caplog.text.count("have not reached") == (use == "dropped")
    await simulated_mesh.stop(edge)
    assert caplog.text.count("have not reached") == (use != "awaited")


@pytest.mark.real_server("blocking calls in real threads")
def test_a_script_is_warned_only_of_calls_that_did_not_succeed(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture
) -> None:
    with mesh.node("hub"):
        with mesh.node("edge") as edge:
            edge.publish(LITRES, 1)
            edge.publish(mf.route("edge/tank/flow", int), 1)
        assert "nobody waited" not in caplog.text
        with mesh.node("edge") as edge:
            reply = edge.bridge.append(mf.route(LITRES.text, str, retention="7d"), [("a", {})])
        assert "nobody waited" in caplog.text, reply


async def test_a_rejected_live_route_is_logged(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    edge = await simulated_mesh.start("edge")
    await edge.publish(LITRES, 1, until="broker")
    edge = await simulated_mesh.restart("edge")
    simulated_mesh.delay("hub", 0.3)
    edge.publish(mf.route(LITRES.text, int), 2)
    await simulated_mesh.stop(edge)
    assert "is rejected" in caplog.text
    assert "nobody waited" not in caplog.text
