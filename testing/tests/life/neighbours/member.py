"""A member without a role that sends the largest, deepest and most repeated requests that it can."""

import asyncio
import contextlib
from dataclasses import replace
from typing import Any, Final

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.raw_calls import raw_call
from meshfold.core.errors import MeshfoldError
from meshfold_core.concurrency.tasks import all_of, first_of
from meshfold_core.schema.codec import canonical
from meshfold_mesh.protocol.call import Call
from meshfold_mesh.protocol.store import DURABLE_DECLARE
from testing.tests.life.model.history import Cost, Expectation
from testing.tests.life.neighbours.hostile_requests import HostileRequests, declared_calls
from testing.tests.life.neighbours.neighbour import Neighbour
from testing.tests.life.neighbours.work_meter import WorkMeter
from testing.tests.life.plant import OFFICE, Plant

INTRUDER: Final = "intruder"
QUOTE: Final = mf.call(f"{OFFICE}/sales/quote", int, int)
QUOTE_S: Final = 0.25
#: Seconds between two drawn requests.
PAUSE_S: Final = 2.0
#: The lines of Python in one step of an event loop, which take a few tenths of a second.
STEP_LINES_MAX: Final = 3_000_000
#: What the member may add to the state of a voter.
STATE_BYTES_MAX: Final = 8 * 1024 * 1024


class HostileMember(Neighbour):
    """It draws requests for the whole life. Some lives begin with one of its expensive attacks."""

    roles = f'[roles.customer]\ncalls = ["{OFFICE}/sales/quote"]'
    nodes = 'customer = ["gw-*"]'

    def __init__(self, plant: Plant) -> None:
        super().__init__(plant)
        self._requests = HostileRequests(self.dice, INTRUDER)
        self._meter = WorkMeter(INTRUDER, plant.world.now)
        self._machines = [INTRUDER]

    async def start(self) -> None:
        mesh = self.mesh
        nodes = [await mesh.start((INTRUDER, self._app))]
        if self.dice.random() < 0.15:
            await mesh.stop(INTRUDER)
            self._machines = ["intruder-a", "intruder-b"]
            mesh.add_replicas(INTRUDER, *self._machines)
            nodes = [await mesh.start(machine) for machine in self._machines]
        attacks = {self._compare_schemas: 10, self._declare_routes: 4, self._flood_calls: 10, None: 76}
        if attack := self.dice.choices(list(attacks), list(attacks.values()))[0]:
            mesh.record(f"{INTRUDER}: {attack.__name__}")
            await attack(nodes)

    async def finish(self) -> None:
        for machine in self._machines:
            await self.mesh.stop(machine)
        for step, lines in self._meter.lines.most_common(1):
            self.history.costs.append(Cost("lines in one step", lines, STEP_LINES_MAX, str(step)))
        for name in self.plant.voters:
            if (voter := self.mesh.node(name)) and (control := parts_of(voter).voter.control):
                records = control.log.state.values.items()
                size = sum(len(key) + len(record.value) for key, record in records if INTRUDER in key)
                self.history.costs.append(Cost("bytes at a voter", size, STATE_BYTES_MAX, name))

    async def _app(self, node: mf.Node, stop: asyncio.Event) -> None:
        await first_of(stop.wait(), self._send_drawn_requests(node))

    async def _send_drawn_requests(self, node: mf.Node) -> None:
        dice = self.dice
        while True:
            await asyncio.sleep(PAUSE_S)
            call = dice.choice(declared_calls())
            is_extreme = dice.random() < 0.7
            request = self._requests.draw(call, extreme=is_extreme)
            repeats = 1 if is_extreme else dice.choice((1, 1, 1, 8, 120))
            target = (
                dice.choice([*self.plant.apps, *self.plant.voters]) if call.answered_by == "node" else None
            )
            await all_of(self._send(node, call, request, target) for _ in range(repeats))

    async def _send(
        self, node: mf.Node, call: Call[Any, Any], request: dict[str, Any], target: str | None = None
    ) -> bool:
        """Send a request to a node, or else to the voters. Return whether it succeeded."""
        with contextlib.suppress(MeshfoldError):
            for server in filter(None, map(self.mesh.node, [target] if target else self.plant.voters)):
                self._meter.attach(server)
            untyped = replace(raw_call(call.name), answered_by=call.answered_by, is_binary=call.is_binary)
            await node.admin.query(untyped, request, node=target, timeout=5)
            return True
        return False

    async def _declare(self, node: mf.Node, stream: str, shape: dict[str, Any]) -> bool:
        request = {
            "route": mf.route(f"{INTRUDER}/declared/{stream}", int).address,
            "delivery": "at_least_once",
            "retention": {},
            "description": canonical({"kind": "json", "name": "Drawn", "version": 1, "shape": shape}),
            "secrecy": "sealed",
        }
        return await self._send(node, DURABLE_DECLARE, request)

    async def _compare_schemas(self, nodes: list[mf.Node]) -> None:
        """Replace a schema with a larger one, whose alternatives have to be compared in pairs."""
        for count in (200, 300):
            shape = {"anyOf": [{"type": "array", "items": {"enum": [number]}} for number in range(count)]}
            is_declared = await self._declare(nodes[0], "changing", shape)
            assert is_declared or count > 200

    async def _declare_routes(self, nodes: list[mf.Node]) -> None:
        """Declare routes with large schemas until one is rejected."""
        size = 16_000
        for number in range(STATE_BYTES_MAX // size):
            if not await self._declare(self.dice.choice(nodes), f"r{number}", {"enum": ["x" * size]}):
                assert number > 0
                return

    async def _flood_calls(self, nodes: list[mf.Node]) -> None:
        """With a temporary grant, queue so many calls that they take much longer than a customer waits."""
        mesh = self.mesh
        office, customer = mesh.node(OFFICE), mesh.node(self.plant.gateways[0])
        assert office is not None and customer is not None

        @office.serve(QUOTE, concurrency=2)
        async def quote(count: int) -> int:
            await asyncio.sleep(QUOTE_S)
            return 2 * count

        await mesh.command(f"grant issue {INTRUDER} {OFFICE}/sales/quote --action calls --for 1h")
        await mesh.advance(2)
        await all_of(node.call(QUOTE, 0, timeout="30s") for node in (*nodes, customer))

        async def buy() -> None:
            await mesh.advance(0.5)
            expectation = Expectation(mesh.elapsed_s, customer.name, "a quote", 42, within_s=1.5)
            self.history.expectations.append(expectation)
            expectation.result = await customer.call(QUOTE, 21, timeout="1m")
            expectation.met_at = mesh.elapsed_s

        flood = all_of(self.dice.choice(nodes).call(QUOTE, 0, timeout="1m") for _ in range(40))
        await all_of([flood, buy()])
