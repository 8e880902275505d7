"""What the pipelines of `Node.pipe` do when their node restarts, or is cut off."""

import asyncio
import contextlib

import pytest

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

FEES = mf.route("{lot}/gate/fees", int, retention="7d")
BILLS = mf.route("office/out/bills", int, retention="7d")
ASKS = mf.route("north/gate/asks", int)
SILENT = mf.route("office/out/silent", int, retention="7d")


async def test_a_stream_gets_all_stored_events_beside_a_consumer(simulated_mesh: SimulatedMesh) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(FEES).scan(mf.sum_()).into(BILLS)

    mesh = simulated_mesh
    north, _ = await mesh.start("north", office_app)
    await north.publish(FEES.of("north"), 100)
    await mesh.advance(3)
    office = await mesh.restart("office")
    await north.publish(FEES.of("north"), 20)
    with (
        office.pipe(FEES.of("north")).stream(since="first") as later,
        office.pipe(FEES).sample(trigger=ASKS).stream(since="first") as asked,
    ):
        await mesh.advance(3)
        await north.publish(ASKS, 0)
        await mesh.advance(3)
        assert (list(later.blocking(0)), list(asked.blocking(0))) == ([100, 20], [20])
    assert [event.value for event in await north.history(BILLS)] == [100, 120]
    await mesh.advance(3)
    assert not (await mesh.status()).problems


async def test_what_cannot_be_a_consumer_is_refused(simulated_mesh: SimulatedMesh) -> None:
    office = await simulated_mesh.start("office")
    with pytest.raises(WiringError, match="node.on"):
        office.pipe(FEES).observe(print)
    with pytest.raises(WiringError, match="retention="):
        office.pipe(ASKS).into(BILLS, failover=True)
    with pytest.raises(WiringError, match="@node.pipeline"):
        office.pipe(FEES).into(mf.route("office/out/steps", int, layer="internal"))
    with pytest.raises(WiringError, match="key_by="):
        office.pipe(FEES).key_by(lambda fee: str(fee)).into(BILLS, partitions=2)
    with pytest.raises(WiringError, match="foreign-key join"):
        office.pipe(FEES).join_latest(SILENT, key_by=(mf.value, mf.key)).map(sum).into(
            BILLS, partitions=2, key_by={FEES: None, SILENT: None}
        )
    looked_up = office.pipe(FEES).lookup_join(SILENT, max, key_by=(mf.value, mf.key))
    with pytest.raises(WiringError, match="foreign-key join"):
        looked_up.scan(mf.sum_()).into(BILLS, partitions=2, key_by={FEES: mf.value, SILENT: None})
    with pytest.raises(WiringError, match="node.pipe"):
        office.bridge.graph.pipe(FEES).into(BILLS, retry=mf.Retry(2))
    office.pipe(FEES).into(BILLS)
    with pytest.raises(WiringError, match="name="):
        office.pipe(FEES).map(abs).into(BILLS)


@pytest.mark.soak_variants
@pytest.mark.parametrize("failover", [False, True])
async def test_a_consumer_reads_and_publishes_live_and_latest_routes(
    simulated_mesh: SimulatedMesh, failover: bool
) -> None:
    rates = mf.route("north/gate/rates", int, latest=True)
    total = mf.route("office/out/total", int, latest=True)
    answers = mf.route("office/out/answers", int)

    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        priced = node.pipe(FEES).lookup_join(rates, lambda fee, rate: fee * rate)
        priced.scan(mf.sum_()).into(total, failover=failover)
        node.pipe(FEES).sample(trigger=ASKS).into(answers, failover=failover)

    mesh = simulated_mesh
    north = await mesh.start("north")
    await north.publish(rates, 2, device="north", until="broker")
    await north.publish(FEES.of("north"), 100, until="broker")
    await mesh.start(office_app)
    await mesh.advance(3)
    await mesh.restart("office")
    await north.publish(FEES.of("north"), 20)
    with north.stream(answers) as answered, north.stream(total) as totals:
        await mesh.advance(3)
        await north.publish(ASKS, 0)
        await mesh.advance(3)
        assert [event.value for event in answered.blocking(0)] == [20]
        assert [event.value for event in totals.blocking(0)][-1] == 240


async def test_checkpoints_are_rare_while_nobody_waits_for_one(simulated_mesh: SimulatedMesh) -> None:
    async def publish_all_keys() -> None:
        north.bridge.graph.publish_many(FEES.of("north"), list(range(1000)))
        await mesh.advance(1)

    mesh = simulated_mesh
    north, office = await mesh.start("north", "office")
    bridge = north.bridge.share(FEES.of("north"))
    consumer = office.pipe(FEES).key_by(mf.value).tumbling_window("1h", aggregate=mf.sum_()).into(BILLS)
    checkpoints = set[int]()
    for _ in range(30):
        await publish_all_keys()
        checkpoints.add(consumer.counters["read"])
    assert len(checkpoints) <= 6
    north.bridge.graph.publish_many(FEES.of("north"), list(range(1000)))
    await bridge.reached("processed", 3)


@pytest.mark.soak_variants
@pytest.mark.parametrize(
    "outage",
    ["restart", "cut", "cut of all", "takeover"],
)
async def test_only_keys_that_are_silent_are_reported_after_an_outage(
    simulated_mesh: SimulatedMesh, outage: str
) -> None:
    async def office_app(node: mf.Node, stop: asyncio.Event) -> None:
        if outage == "takeover":
            node.pipeline("silence", failover=True)(
                lambda graph: graph.pipe(FEES).silent_after("15s").into(SILENT)
            )
        else:
            node.pipe(FEES).silent_after("15s").into(SILENT)

    async def send(rounds: int) -> None:
        for _ in range(rounds):
            await north.publish(FEES.of("north"), 1)
            await mesh.advance(5)

    async def reported() -> list[tuple[str | None, int]]:
        return [(event.device, event.value) for event in await north.history(SILENT)]

    mesh = simulated_mesh
    await mesh.apply('[roles.office]\nruns = ["silence"]\n[nodes]\noffice = ["office"]')
    north, south, _ = await mesh.start("north", "south", office_app)
    await south.publish(FEES.of("south"), 2)
    await send(1)
    if outage.startswith("cut"):
        with contextlib.ExitStack() as cuts:
            for name in ["office"] if outage == "cut" else ["north", "office"]:
                cuts.enter_context(mesh.disconnect(name))
            await send(4)
    else:
        mesh.kill("office")
        await send(4)
        await mesh.restart("office")
    await send(4)
    assert await reported() == [("south", 2)]
    await mesh.advance(15)
    assert await reported() == [("south", 2), ("north", 1)]


async def test_status_warns_of_events_that_a_window_drops_as_late(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    north, south, office = await mesh.start("north", "south", "office")
    office.pipe(FEES).tumbling_window("1s", aggregate=mf.sum_()).into(BILLS, closed_after="0s")
    event = await north.publish(FEES.of("north"), 1)
    await mesh.advance(3)
    await south.publish(FEES.of("south"), 2, time=event.time - 60 * 10**9)
    await mesh.advance(3)
    assert not (await mesh.status()).warnings
    await north.publish(FEES.of("north"), 2, time=event.time - 60 * 10**9)
    await mesh.advance(3)
    assert "dropped as late" in str((await mesh.status()).warnings)
