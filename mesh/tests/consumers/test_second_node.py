"""Without failover, only one node computes an output from the same inputs."""

import pytest

import meshfold as mf
from meshfold_mesh.protocol.consumers import CONSUMER_MOVE, CONSUMER_REGISTER, MoveTask, RegisterTask

RULES = """
    roles.all = { publishes = ["shop/>"], reads = ["shop/>"], reads_since = 2020-01-01 }
    nodes.all = ["*"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]

SALES = mf.route("shop/till/sales", int, retention="7d")
RETURNS = mf.route("shop/till/returns", int, retention="7d")
DOUBLES = mf.route("shop/out/doubles", int, retention="7d")
OWN = mf.route("shop/till/own", int, retention="7d", local=True)


def worker(name="double", source=SALES):
    async def app(node, stop):
        node.pipe(source).map(mf.value * 2).into(DOUBLES, name=name)

    return app


async def results_after(mesh, value):
    till = mesh.node("till")
    await till.publish(SALES, value, until="broker")
    await mesh.advance(8)
    return [event.value for event in await till.history(DOUBLES)]


@pytest.mark.parametrize("name", ["double", "another-name"])
async def test_a_second_node_is_refused_until_the_first_is_unregistered(simulated_mesh, name):
    mesh = simulated_mesh
    await mesh.start("till", ("a", worker()))
    assert await results_after(mesh, 1) == [2]
    await mesh.start(("b", worker(name)))
    await mesh.advance(3)
    assert await results_after(mesh, 2) == [2, 4]
    assert "the pipeline double on a has the same inputs" in str((await mesh.status()).problems)

    await mesh.stop("a")
    assert await results_after(mesh, 3) == [2, 4]
    await mesh.command("consumer unregister double --node a --yes")
    assert (await results_after(mesh, 4))[-2:] == [6, 8]
    await mesh.advance(5)
    assert "has the same inputs" not in str((await mesh.status()).problems)


async def test_one_of_two_nodes_that_start_together_runs_it(simulated_mesh):
    mesh = simulated_mesh
    await mesh.start("till", ("a", worker()), ("b", worker()))
    assert await results_after(mesh, 1) == [2]


async def test_a_replaced_or_retired_node_blocks_nobody(simulated_mesh):
    mesh = simulated_mesh
    await mesh.start("till", ("a", worker()))
    await mesh.replace("a")
    assert await results_after(mesh, 1) == [2]
    await mesh.stop("a")
    await mesh.command("node retire a")
    await mesh.start(("b", worker()))
    assert (await results_after(mesh, 2))[-1] == 4


async def test_nodes_with_other_inputs_or_local_ones_share_an_output(simulated_mesh):
    mesh = simulated_mesh
    sources = {"a": SALES, "b": RETURNS, "c": OWN, "d": OWN}
    till, *_ = await mesh.start("till", *((name, worker(source=route)) for name, route in sources.items()))
    await till.publish(RETURNS, 2)
    await mesh.node("c").publish(OWN, 3)
    await mesh.node("d").publish(OWN, 4)
    assert sorted(await results_after(mesh, 1)) == [2, 4, 6, 8]


def test_a_mesh_that_is_not_upgraded_yet_gets_requests_without_the_outputs():
    plain = RegisterTask("double", "main", "pipeline", 0, b"")
    sole = RegisterTask("double", "main", "pipeline", 0, b"", [DOUBLES.address])
    for call, request, expected in (
        (CONSUMER_REGISTER, sole, plain),
        (CONSUMER_MOVE, MoveTask(sole, "disk"), MoveTask(plain, "disk")),
    ):
        assert call.request_codec.decode(call.request_codec.encode(request, level=4)) == expected
