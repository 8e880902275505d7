"""Months in the life of a fleet, in the simulation. Its edges are switched off or cut off most of the time.

Only the edges that have their turn run, which keeps it cheap. Keys are rotated each week by the voters, and
now and then by a command.
"""

import asyncio
import contextlib
import shutil
import time
from collections import defaultdict
from dataclasses import dataclass, field

import pytest

import meshfold as mf
from meshfold.core import Event
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow

#: Days of a turn, in which a tenth of the edges run.
TURN_DAYS = 3
GRACE = "30d"
OPTIONS = 'retention = "200d"\noffline_max = "60d"'
FUEL = mf.route("engine/fuel/used", int, retention="200d")
LIMIT = mf.route("office/fuel/limit", int, latest=True)
MACHINES = ("broker", "hub", "link-1", "engine")
WAIT_S = 600


@dataclass
class Ledger:
    """What is outside the meshes. Each edge publishes 1, 2, 3 and so on."""

    published: dict[str, int] = field(default_factory=lambda: defaultdict(int))
    arrived: dict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    limit: int = 0
    limits: dict[str, int] = field(default_factory=dict)

    def is_even(self, edge: SimulatedMesh) -> bool:
        has_all = len(self.arrived[edge.name]) >= self.published[edge.name]
        return has_all and self.limits.get(edge.name) == self.limit


class Fleet:
    def __init__(self, centre: SimulatedMesh, edges: list[SimulatedMesh]) -> None:
        self.centre = centre
        self.edges = edges
        self.ledger = Ledger()

    async def office(self, node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(FUEL.at_site("*"))
        async def book(event: Event[int]) -> None:
            arrived = self.ledger.arrived[event.site or ""]
            if event.value not in arrived or "DELIVERY_DUPLICATED" not in event.taints:
                arrived.append(event.value)

        node.bridge.share(LIMIT)

    async def start_engine(self, edge: SimulatedMesh) -> None:
        async def engine(node: mf.Node, stop: asyncio.Event) -> None:
            @node.on(LIMIT.at_site(self.centre.name))
            async def apply(limit: int) -> None:
                self.ledger.limits[edge.name] = limit

        await edge.start(engine)

    async def set_limit(self) -> None:
        office = self.centre.node("office")
        assert office is not None
        self.ledger.limit += 1
        await office.publish(LIMIT, self.ledger.limit)

    async def measure(self, edge: SimulatedMesh) -> None:
        engine = edge.node("engine")
        assert engine is not None
        for _ in range(3):
            self.ledger.published[edge.name] += 1
            await engine.publish(FUEL, self.ledger.published[edge.name])

    async def switch_on(self, edges: list[SimulatedMesh]) -> None:
        for edge in edges:
            for machine in MACHINES:
                edge.launch(machine)
        await self.centre.until(
            lambda: all(edge.node(machine) for edge in edges for machine in MACHINES[1:]), WAIT_S
        )

    @staticmethod
    def switch_off(edges: list[SimulatedMesh]) -> None:
        for edge in edges:
            for machine in MACHINES:
                edge.kill(machine)

    async def catch_up(self, edges: list[SimulatedMesh]) -> None:
        with contextlib.suppress(TimeoutError):
            await self.centre.until(lambda: all(map(self.ledger.is_even, edges)), WAIT_S)
        for edge in edges:
            if not self.ledger.is_even(edge):
                told = [await mesh.command("status", check=False) for mesh in (self.centre, edge)]
                ledger = self.ledger
                state = (
                    ledger.published[edge.name],
                    ledger.arrived[edge.name],
                    ledger.limit,
                    ledger.limits.get(edge.name),
                )
                pytest.fail(f"{edge.name} is not even: {state}\n" + "".join(result.out for result in told))

    @staticmethod
    async def verify(edge: SimulatedMesh) -> None:
        """The last statements follow the events."""
        for _ in range(20):
            await edge.advance(5)
            if (await edge.command("link verify", check=False)).code == 0:
                return
        await edge.command("link verify")

    @staticmethod
    async def back_up(mesh: SimulatedMesh) -> None:
        path = mesh.root_key.with_name("backup")
        path.unlink(missing_ok=True)
        await mesh.command(f"voter backup {path} --state-dir {mesh.folder('hub')}")

    @staticmethod
    async def restore(mesh: SimulatedMesh) -> None:
        """The machine of the voter and the link is lost, with the journals."""
        for machine in ("hub", "link-1"):
            mesh.kill(machine)
        folder = mesh.folder("hub")
        shutil.rmtree(folder)
        await mesh.command(
            f"voter restore {mesh.root_key.with_name('backup')} --state-dir {folder}"
            f" --key-file {mesh.root_key} --yes"
        )
        await mesh.start("hub")
        await mesh.start("link-1")

    async def take_turn(self, number: int, edges: list[SimulatedMesh]) -> None:
        """The edges wake up, and run for days without a line.

        Some get it back before they are switched off.
        """
        centre = self.centre
        dice = centre.random
        await self.set_limit()
        with contextlib.ExitStack() as disconnected:
            stepping = dice.choice(edges)
            with contextlib.ExitStack() as wrong_clocks:
                # A machine without a battery boots in the past,
                # and a time server steps its clock while events wait.
                for machine in MACHINES if number else ():
                    wrong_clocks.enter_context(stepping.set_clock(machine, "-2d"))
                await self.switch_on(edges)
                await self.catch_up([edge for edge in edges if dice.random() < 0.5])
                disconnected.enter_context(centre.disconnect("relay"))
                for edge in edges:
                    await self.measure(edge)
                await centre.advance(3)
            await dice.choice([centre, *edges]).command("key rotate '>'")
            restored = {3: centre, 5: edges[0]}.get(number % 8)
            if restored is not None:
                await self.back_up(restored)
            await centre.skip(f"{TURN_DAYS}d")
            if restored is not None:
                await self.restore(restored)
            for edge in edges:
                await self.measure(edge)
            self.switch_off(edges[1::2])
        await self.catch_up(edges[::2])
        self.switch_off(edges[::2])


@pytest.mark.parametrize(
    ("size", "days"), [(3, 9), pytest.param(50, 90, marks=[pytest.mark.soak, pytest.mark.timeout(7200)])]
)
@pytest.mark.mesh(grace=GRACE)
async def test_edges_that_are_offline_most_of_the_time_lose_nothing(
    simulated_mesh: SimulatedMesh, size: int, days: int
) -> None:
    centre = simulated_mesh
    edges = [await centre.add_site(f"edge-{number}", grace=GRACE) for number in range(size)]
    await centre.link(*edges, routes=["office/>"], back=["engine/>"], options=OPTIONS)
    fleet = Fleet(centre, edges)
    await centre.start(("office", fleet.office))
    await asyncio.gather(*map(fleet.start_engine, edges))
    fleet.switch_off(edges)
    at_once = max(2, size // 10)
    for number in range(days // TURN_DAYS):
        turn = [edges[(number * at_once + place) % size] for place in range(at_once)]
        await fleet.take_turn(number, turn)
        progress = f"day {TURN_DAYS * (number + 1)}, after {time.process_time():.0f} s of CPU time"
        print(progress, flush=True)  # noqa: T201
    for start in range(0, size, at_once):
        some = edges[start : start + at_once]
        await fleet.switch_on(some)
        await fleet.catch_up(some)
        for edge in some:
            await fleet.verify(edge)
        fleet.switch_off(some)
    ledger = fleet.ledger
    assert ledger.arrived == {name: list(range(1, last + 1)) for name, last in ledger.published.items()}
    assert not (await centre.status()).problems
    print(f"{sum(ledger.published.values())} events of {size} edges in {days} days")  # noqa: T201
