"""`meshfold status --exceptions` shows tracebacks, to those who may read every value."""

import pytest

import meshfold as mf
from meshfold.core.errors import GrantDenied
from meshfold.testing import SimulatedMesh
from meshfold_core.history.gap import time_text
from meshfold_core.ports.connectors import Readings, Setup
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.node_queries import EXCEPTIONS

RULES = """
[roles.shop]
publishes = ["shop/>"]

[roles.reader]
reads = ["shop/>"]

[nodes]
shop = ["shop"]
reader = ["billing", "panel"]
"""
ORDERS = mf.route("shop/sales/orders", str, retention="1d")
CLICKS = mf.route("shop/web/clicks", int)

pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]


class Till:
    """A source whose library quotes the password."""

    replays = False

    async def open(self, setup: Setup) -> None:
        try:
            raise ValueError(f"login with {setup.reveal('hunter' + '2')} refused")
        except ValueError as error:
            raise ConnectionError("no session") from error

    async def read(self) -> Readings:
        return Readings([])

    async def ack(self) -> None: ...

    async def close(self) -> None: ...


async def test_the_traceback_of_a_handler_goes_only_to_who_may_read_everything(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    shop, billing, panel = [await mesh.start(name) for name in ("shop", "billing", "panel")]
    assert (await mesh.command("status --exceptions")).out == "no node has an exception\n"
    mesh.allow_failures("no card")

    @billing.on(ORDERS, retry=mf.Retry(2))
    async def save(order: str) -> None:
        raise LookupError(f"no card {order}")

    await shop.publish(ORDERS, "4111\nshop: forged \x1b[2J", until="broker")
    await mesh.advance(30)
    (row,) = (await mesh.command("status --exceptions --node billing --json")).json["nodes"]["billing"]
    assert (row["source"], row["count"]) == ("the handler save of shop/sales/orders", 3)
    assert 20 < row["age_s"] < 40 and "in save" in row["traceback"] and "no card 4111" in row["traceback"]
    first, *rest = (await mesh.command("status --exceptions")).out.splitlines()
    assert first.startswith("billing: the handler save of shop/sales/orders (count 3")
    assert all(line.startswith("    ") and "\x1b" not in line for line in rest)
    # It may read this route, but a function can quote the values of any other.
    with pytest.raises(GrantDenied, match="may not see exceptions"):
        await panel.admin.query(EXCEPTIONS, NOTHING, node="billing")


async def test_connectors_are_shown_without_their_secrets_and_observers_with_their_text(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    shop = await mesh.start("shop")
    shop.source("till", Till(), into=ORDERS)
    mesh.allow_failures("ZeroDivisionError")

    @shop.bridge.graph.on(CLICKS)
    def ratio(event: mf.Event[int]) -> None:
        divmod(1, event.value)

    shop.bridge.graph.publish(CLICKS, 0)
    await mesh.advance(5)
    source, observer = (await mesh.command("status --exceptions --json")).json["nodes"]["shop"]
    assert (source["source"], source["text"]) == ("the source till", "ConnectionError: no session")
    assert "login with REDACTED refused" in source["traceback"] and "hunter2" not in source["traceback"]
    assert "ratio" in observer["source"] and observer["text"].startswith("ZeroDivisionError")


async def test_the_exception_of_a_pipeline_is_listed_once(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    shop, billing = [await mesh.start(name) for name in ("shop", "billing")]
    mesh.allow_failures("invalid literal")
    counts = mf.route("billing/sales/counts", int, retention="1d")
    billing.pipe(ORDERS).map(int).into(counts, name="bill")

    await shop.publish(ORDERS, "many", until="broker")
    await mesh.advance(30)

    (row,) = (await mesh.command("status --exceptions --node billing --json")).json["nodes"]["billing"]
    assert row["source"] == "bill in bill/main" and "invalid literal" in row["traceback"]
    (gap,) = (await billing.history(counts)).gaps
    assert f"counts at {time_text(gap.since)} may be missing" in str(gap)
