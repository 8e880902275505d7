"""Lineage is found by route, trace id and correlation id, and followed forwards."""

import pytest

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh

ORDERS = mf.route("shop/sales/orders", int)
INVOICES = mf.route("office/sales/invoices", int)
LETTERS = mf.route("post/sales/letters", int)
RULES = """
[roles.staff]
reads = ["*/sales/*"]
[roles.clerk]
reads = ["shop/sales/orders"]
[nodes]
staff = ["office", "post"]
clerk = ["clerk"]
"""


def test_a_graph_finds_its_retained_events() -> None:
    with mf.Graph() as graph:
        graph.pipe(ORDERS).map(abs).into(INVOICES)
        graph.pipe(INVOICES).map(abs).into(LETTERS)
        order = graph.publish(ORDERS, 1, correlation="order-1")
        graph.publish(ORDERS, 2, correlation="order-2")
        chain = [ORDERS.text, INVOICES.text, LETTERS.text]
        assert sorted(each.route for each in graph.find_lineage(correlation="order-1")) == sorted(chain)
        assert len(graph.find_lineage(trace=order.trace.hex())) == 3
        assert (
            len(graph.find_lineage(route=LETTERS)) == len(graph.find_lineage(route="{any}/sales/orders")) == 2
        )
        assert len(graph.find_lineage(route=LETTERS, correlation="order-2")) == 1
        assert [each.route for each in graph.effects(order.id)] == chain[1:]
        for wrong in ({}, {"trace": "abc"}):
            with pytest.raises(WiringError):
                graph.find_lineage(**wrong)


@pytest.mark.slow
@pytest.mark.mesh(rules=RULES)
async def test_a_search_crosses_nodes_and_keeps_to_the_grants(simulated_mesh: SimulatedMesh) -> None:
    shop, office, post, clerk = await simulated_mesh.start("shop", "office", "post", "clerk")
    office.pipe(ORDERS).map(abs).into(INVOICES)
    post.pipe(INVOICES).map(abs).into(LETTERS)
    await simulated_mesh.advance(3)
    order = await shop.publish(ORDERS, 1, correlation="order-1")
    await shop.publish(ORDERS, 2, correlation="order-2")
    await simulated_mesh.advance(2)

    lineage = await post.diagnostics.find_lineage(correlation="order-1")
    assert sorted(tree.node for tree in lineage.events) == ["office", "post", "shop"]
    (invoice,) = (await post.diagnostics.effects(order.id)).effects
    assert (invoice.route, [letter.route for letter in invoice.effects]) == (INVOICES.text, [LETTERS.text])
    assert [tree.route for tree in (await clerk.diagnostics.find_lineage(correlation="order-1")).events] == [
        ORDERS.text
    ]
    assert not (await clerk.diagnostics.effects(order.id)).effects

    for option in (
        "--correlation order-1",
        f"--trace {order.trace.hex()}",
        f"--route {LETTERS.text} --limit 1",
    ):
        text = (await simulated_mesh.command(f"why {option}")).out
        assert [line.split()[0] for line in text.splitlines()[-3:]] == [
            LETTERS.text,
            INVOICES.text,
            ORDERS.text,
        ]
    lines = (await simulated_mesh.command(f"why --effects {order.id}")).out.splitlines()
    assert [line.split()[0] for line in lines[:-1]] == [ORDERS.text, INVOICES.text, LETTERS.text]
    assert (await simulated_mesh.command("why --correlation other", check=False)).code == 1
