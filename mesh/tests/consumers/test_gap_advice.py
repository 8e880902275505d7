"""The one command that `status` suggests for gaps follows from what is stored, and ends the finding."""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest

import meshfold as mf
from meshfold.testing import GatewayApp, SimulatedMesh, simulate

pytestmark = pytest.mark.slow

HOUR = 3600 * 10**9
KWH = mf.route("{site}/power/kwh", int, retention="30d")
BILLS, CHECKED, TOTALS = (
    mf.route(f"billing/energy/{name}", int, retention="forever") for name in ("bills", "checked", "totals")
)
RULES = """
roles.site.offline_max = "30d"
nodes = { site = ["site-*"], centre = ["centre"] }

[roles.centre]
runs = ["bills", "check", "totals"]
reads = ["*/power/*", "billing/>"]
publishes = ["billing/>"]
"""
MAY_REPLAY = RULES + "reads_since = 2020-01-01\n"


async def hours(mesh: SimulatedMesh, numbers: Iterable[int]) -> AsyncIterator[int]:
    """Yield each number in the middle of that hour of the simulation."""
    start_ns = round((time.time_ns() - mesh.elapsed_s * 1e9) / HOUR) * HOUR
    for number in numbers:
        await mesh.skip((start_ns + number * HOUR + HOUR // 2 - time.time_ns()) / 1e9)
        yield number
        await mesh.advance(2)


async def findings(mesh: SimulatedMesh) -> list[Any]:
    await mesh.advance(20)
    return [finding for finding in (await mesh.status()).findings if "has gaps" in finding.text]


async def follow(mesh: SimulatedMesh, finding: Any) -> str:
    """Run the command of a finding, and return its verb."""
    (command,) = re.findall("`meshfold (.*?)`", finding.line)
    await mesh.command(f"{command} --yes")
    return str(command.split()[1])


async def rows(mesh: SimulatedMesh, route: mf.Route[int], **selection: Any) -> list[int | str]:
    centre = mesh.node("centre")
    assert centre is not None
    events = sorted(await centre.history(route, **selection), key=lambda event: event.time)
    return ["marked" if "STATE_PARTIAL" in own.taints else own.value for own in events if not own.provisional]


def billing(kwh: mf.Route[int] = KWH, width: str = "1h", **options: Any) -> Any:
    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(kwh).tumbling_window(width, aggregate=mf.sum_()).into(BILLS, name="bills", **options)

    return "centre", centre


def test_a_late_event_of_a_shared_key_names_its_device_and_a_rewind_counts_it() -> None:
    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        fleet = node.pipe(KWH).key_by(lambda _: "fleet")
        fleet.tumbling_window("1h", aggregate=mf.sum_()).into(BILLS, name="bills", closed_after="0s")
        node.pipe(BILLS).map(abs).into(CHECKED, name="check")
        node.pipe(CHECKED).tumbling_window("2h", aggregate=mf.sum_()).into(TOTALS, name="totals")

    async def scenario(mesh: SimulatedMesh) -> None:
        _, *sites = await mesh.start(("centre", centre), "site-1", "site-2", "site-3")
        first_ns = time.time_ns()
        async for _ in hours(mesh, range(4)):
            for site in sites:
                await site.publish(KWH.of(site.name), 10, time=time.time_ns(), until="broker")
        await sites[1].publish(KWH.of("site-2"), 5, time=first_ns, until="broker")
        (finding,) = await findings(mesh)
        assert "the consumer bills has gaps of site-2 in site-2/power/kwh" in finding.text
        assert ["the consumer totals has gaps" in text for text in finding.consequences] == [True]
        assert "\n  as a result, centre: the consumer totals" in (await mesh.command("status")).out
        assert "  filled gap of site-2 in" in (await mesh.command("consumer show bills")).out
        assert "  open gap of site-2 in" in (await mesh.command("consumer show totals")).out
        assert await follow(mesh, finding) == "rewind"
        assert not await findings(mesh)
        assert await rows(mesh, TOTALS) == [65]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


@pytest.mark.parametrize(("time_ns", "verb"), [(5 * 10**9, "accept-loss"), (10**18, "rewind")])
def test_no_rewind_is_suggested_for_the_late_event_of_a_clock_that_was_not_set(
    time_ns: int, verb: str
) -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        _, site = await mesh.start(billing(closed_after="0s"), "site-1")
        async for _ in hours(mesh, range(3)):
            await site.publish(KWH.of(site.name), 10, time=time.time_ns(), until="broker")
        await site.publish(KWH.of(site.name), 5, time=time_ns, until="broker")
        (finding,) = await findings(mesh)
        assert await follow(mesh, finding) == verb
        assert not await findings(mesh)
        await mesh.command("consumer rewind bills --yes")
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [5] * (verb == "rewind") + [10, 10]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


def test_a_gap_names_a_device_that_has_been_offline_since_before_a_restart() -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        _, online, offline = await mesh.start(billing(), "site-1", "site-2")
        for site in (online, offline):
            await site.publish(KWH.of(site.name), 10, until="broker")
        await mesh.advance(2)
        mesh.kill(offline)
        await mesh.stop("centre")
        await mesh.start("centre")
        await mesh.skip("9d")
        await online.publish(KWH.of(online.name), 10, until="broker")
        (finding,) = await findings(mesh)
        assert "has gaps of site-2 in site-2/power/kwh" in finding.text

    simulate(scenario, rules=MAY_REPLAY.replace('offline_max = "30d"', 'offline_max = "2d"'), grace="30d")


@pytest.mark.parametrize("returns", [False, True])
def test_the_retirement_of_the_only_device_does_not_fill_the_gap_of_its_silence(returns: bool) -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        _, site = await mesh.start(billing(), "site-1")
        await site.publish(KWH.of(site.name), 10, until="broker")
        with mesh.disconnect(site):
            await site.publish(KWH.of(site.name), 10, until="local")
            await mesh.skip("9d")
            if not returns:
                mesh.kill(site)
                await mesh.command("node retire site-1")
        if not returns:
            (finding,) = await findings(mesh)
            assert await follow(mesh, finding) == "accept-loss"
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [20 if returns else "marked"]

    simulate(scenario, rules=MAY_REPLAY.replace('offline_max = "30d"', 'offline_max = "2d"'), grace="30d")


def test_an_accepted_loss_keeps_its_marks_and_stays_accepted_in_a_rewind() -> None:
    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        await billing()[1](node, stop)
        fleet = node.pipe(BILLS).key_by(lambda _: "fleet")
        fleet.tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS, name="totals")

    async def scenario(mesh: SimulatedMesh) -> None:
        _, *sites = await mesh.start(("centre", centre), "site-1", "site-2")
        async for hour in hours(mesh, range(4)):
            for site in sites:
                await site.publish(KWH.of(site.name), 10, until="broker")
            if hour == 1:
                mesh.kill(sites.pop())
                await mesh.advance(5)
                await mesh.command("node retire site-2")
        (finding,) = await findings(mesh)
        assert "of site-2" in finding.text and "was retired" in finding.text and finding.consequences
        assert await follow(mesh, finding) == "accept-loss"
        assert not await findings(mesh)
        await mesh.command("consumer rewind bills --yes")
        await mesh.advance(30)
        assert not await findings(mesh)
        assert await rows(mesh, BILLS, device="site-2") == [10, "marked"]
        assert await rows(mesh, TOTALS) == [20, "marked", 10]
        again = await mesh.command("consumer accept-loss bills --yes --json", check=False)
        assert (again.code, again.json) == (1, {"name": "bills", "accepted": []})

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


@pytest.mark.soak_variants
@pytest.mark.parametrize("is_late", [False, True], ids=["unread", "late"])
def test_no_rewind_is_suggested_for_input_that_has_expired(is_late: bool) -> None:
    kwh = KWH.with_options(retention="150m")

    async def scenario(mesh: SimulatedMesh) -> None:
        _, site = await mesh.start(billing(kwh, "2h", closed_after="0s"), "site-1")
        first_ns = time.time_ns()
        async for hour in hours(mesh, range(10)):
            if hour == 1 and not is_late:
                await mesh.stop("centre")
            if hour == 4 and not is_late:
                await mesh.start("centre")
            await site.publish(kwh.of(site.name), 10, time=time.time_ns())
            if hour == 2 and is_late:
                await site.publish(kwh.of(site.name), 10, time=first_ns)
                assert "consumer rewind" in (await findings(mesh))[0].fix
        (finding,) = await findings(mesh)
        assert await follow(mesh, finding) == "accept-loss"
        assert not await findings(mesh)

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


def test_a_missing_permission_is_named_until_a_rewind_has_it() -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        mesh.allow_failures()
        _, site = await mesh.start(billing(width="1d"), "site-1")
        async for hour in hours(mesh, [0, 1, 2, 24]):
            if hour == 2:
                # The successor of a node without a role inherits no permission.
                await mesh.stop("centre")
                await mesh.apply(RULES.replace('centre = ["centre"]', "centre = []"))
                await mesh.command("node retire centre --nothing-unsent")
                await mesh.command("consumer unregister bills --node centre --yes")
                await mesh.apply(RULES)
                await mesh.replace("centre")
            await site.publish(KWH.of(site.name), 10)
        await mesh.restart("centre")
        for _ in range(2):
            (finding,) = await findings(mesh)
            assert "`reads_since`" in finding.fix and "expired" not in finding.line
            assert await rows(mesh, BILLS) == ["marked"]
            assert await follow(mesh, finding) == "rewind"
        (finding,) = await findings(mesh)
        await mesh.apply(MAY_REPLAY)
        await follow(mesh, finding)
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [30]

    simulate(scenario, rules=RULES, grace="30d")


@pytest.mark.soak_variants
@pytest.mark.parametrize("failover", [False, True], ids=["outbox", "store"])
def test_a_dead_letter_that_is_redriven_upstream_leaves_no_mark(failover: bool) -> None:
    broken = {5}

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        checked = node.pipe(KWH).map(lambda value: 1 // 0 if value in broken else value)
        checked.into(CHECKED, name="check", failover=failover)
        node.pipe(CHECKED).tumbling_window("10s", aggregate=mf.sum_()).into(
            BILLS, name="bills", failover=failover
        )

    async def scenario(mesh: SimulatedMesh) -> None:
        mesh.allow_failures("ZeroDivisionError")
        _, site = await mesh.start(("centre", centre), "site-1")
        first_ns = time.time_ns()
        for value, time_ns in ((10, first_ns), (5, first_ns), (1, first_ns + 20 * 10**9)):
            await site.publish(KWH.of(site.name), value, time=time_ns, until="broker")
        await mesh.advance(3)
        broken.clear()
        await mesh.command("consumer redrive check")
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [15]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


def test_a_rewind_does_not_miss_superseded_input_that_it_could_never_read() -> None:
    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        await billing(width="2s")[1](node, stop)
        node.pipe(BILLS).tumbling_window("2s", aggregate=mf.sum_()).into(TOTALS, name="totals")

    async def scenario(mesh: SimulatedMesh) -> None:
        _, site = await mesh.start(("centre", centre), "site-1")
        for number in range(6):
            if number == 3:
                await mesh.replace("centre")
            await site.publish(KWH.of(site.name), 10, time=time.time_ns())
            await mesh.advance(2)
        await mesh.apply(MAY_REPLAY)
        await mesh.command("consumer rewind bills --yes")
        await mesh.advance(8)
        assert "rebuilt" not in (await mesh.command("consumer show totals")).out

    simulate(scenario, rules=RULES, grace="30d")


def test_a_consumer_of_many_devices_has_no_lag_after_a_refill() -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        _, site = await mesh.start(billing(), "site-1")
        for number in range(4):
            if number == 2:
                mesh.wipe_broker()
            await site.publish(KWH.of(site.name), 10, until="broker")
            await mesh.advance(2)
        await mesh.restart("centre")
        await mesh.advance(5)
        assert [row["lag"] for row in (await mesh.command("consumer ls --json")).json["consumers"]] == [0]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


def test_a_rewind_corrects_the_results_of_a_replaced_node() -> None:
    async def scenario(mesh: SimulatedMesh) -> None:
        _, site = await mesh.start(billing(closed_after="0s"), "site-1")
        times_ns: list[int] = []
        async for hour in hours(mesh, range(5)):
            if hour == 2:
                await mesh.replace("centre")
            times_ns.append(time.time_ns())
            await site.publish(KWH.of(site.name), 10, time=times_ns[-1], until="broker")
        for hour in (0, 3):
            await site.publish(KWH.of(site.name), 5, time=times_ns[hour], until="broker")
        assert await follow(mesh, (await findings(mesh))[0]) == "rewind"
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [15, 10, 10, 15]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


def test_a_window_counts_an_event_that_was_redriven_late_upstream() -> None:
    limit = 100

    def checked(value: int) -> int:
        if value > limit:
            raise ValueError("out of range")
        return value

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        node.pipe(KWH).map(checked).into(CHECKED, name="check", retry=mf.Retry(0))
        node.pipe(CHECKED).tumbling_window("1h", aggregate=mf.sum_(), idle="5s").into(BILLS, name="bills")

    async def scenario(mesh: SimulatedMesh) -> None:
        nonlocal limit
        mesh.allow_failures("out of range")
        _, site = await mesh.start(("centre", centre), "site-1")
        first_ns = time.time_ns() - 10 * HOUR
        for hour, value in enumerate((1, 500, 3, 4)):
            await site.publish(KWH.of(site.name), value, time=first_ns + hour * HOUR, until="broker")
        await mesh.advance(20)
        limit = 1000
        await mesh.command("consumer redrive check")
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [1, 500, 3]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


GATEWAY = """
format = "meshfold-network/1"
name = "meter"
connections = [{ source = "raw", sink = "sums.in" }, { source = "sums.out", sink = "rows" }]
routes.raw = { address = "{self}/power/raw", schema = "int", retention = "30d", local = true }
routes.rows = { address = "{self}/power/kwh", schema = "int", retention = "30d" }
sources.logger = { use = "file", into = "raw", config = { folder = "in", pattern = "*.csv", format = "csv" } }
actors.sums = { use = "window", config = { width = "10m", aggregate = "sum" } }
"""


def test_a_gap_that_a_new_gateway_has_filled_is_repaired(tmp_path: Path) -> None:
    (file := tmp_path / "gateway.toml").write_text(GATEWAY)

    async def scenario(mesh: SimulatedMesh) -> None:
        await mesh.start(billing(), ("site-1", file))
        gateway = mesh.gateway("site-1")
        async for hour in hours(mesh, range(6)):
            if hour == 2:
                mesh.kill("site-1")
            if hour == 4:
                await mesh.command("node retire site-1")
                await mesh.advance(10)
                await mesh.replace("site-1", gateway)
            gateway.source("logger").send(10, key="meter", time=time.time_ns())
        assert not await findings(mesh)
        assert await rows(mesh, BILLS) == [10] * 5

    simulate(scenario, rules=MAY_REPLAY, grace="30d")


@pytest.mark.parametrize("restarts", [True, False])
@pytest.mark.parametrize("is_replaced", [True, False])
def test_the_totals_of_the_time_without_a_gateway_are_tainted(
    tmp_path: Path, is_replaced: bool, restarts: bool
) -> None:
    (file := tmp_path / "gateway.toml").write_text(GATEWAY)

    async def centre(node: mf.Node, stop: asyncio.Event) -> None:
        fleet = node.pipe(KWH).key_by(lambda _: "fleet")
        fleet.tumbling_window("1h", aggregate=mf.sum_()).into(TOTALS, name="totals")
        node.pipe(KWH).tumbling_window("1h", aggregate=mf.sum_()).into(BILLS, name="bills")

    async def scenario(mesh: SimulatedMesh) -> None:
        *_, other = await mesh.start(("centre", centre), ("site-1", file), "site-2")
        async for hour in hours(mesh, range(8)):
            await other.publish(KWH.of("site-2"), 1, until="broker")
            if hour == 2:
                mesh.kill("site-1")
                if restarts:
                    await mesh.restart("centre")
                await mesh.command("node retire site-1")
            if hour == 5 and is_replaced:
                if restarts:
                    await mesh.restart("centre")
                await mesh.replace("site-1", GatewayApp(file))
            if mesh.is_running("site-1"):
                mesh.gateway("site-1").source("logger").send(10, key="meter", time=time.time_ns())
        verbs: list[str] = []
        while found := await findings(mesh):
            verbs.append(await follow(mesh, found[0]))
        assert sorted(verbs) == ["accept-loss"] * 2
        after = ["marked"] * 3 + [11] if is_replaced else [1] * 4
        assert (await rows(mesh, TOTALS))[:7] == [11, "marked", "marked", *after]

    simulate(scenario, rules=MAY_REPLAY, grace="30d")
