"""A node that may write and read the same route as an honest one, and draws declarations and producer ids.

The honest party is the node `clerk`. It writes the route with a pipeline, with `append` and for a token, and
reads it with a handler.
"""

import asyncio
import contextlib
from collections import Counter
from typing import Any, Final

import meshfold as mf
from mesh.tests.support.forgery import role_group, store_as, task_id
from mesh.tests.support.node_parts import parts_of
from meshfold_core.concurrency.tasks import first_of
from meshfold_mesh.durable import ProducerId
from meshfold_mesh.durable.options import ShareOptions
from meshfold_mesh.member.consumer_names import TaskName
from meshfold_mesh.node.appender import _id_of
from meshfold_mesh.node.tokens.principal import TokenPrincipal
from meshfold_mesh.protocol.declarations import DECLARE_LIVE, DeclareLive
from meshfold_mesh.protocol.tokens import TokenRole
from testing.tests.life.model.history import Breach, Expectation
from testing.tests.life.model.isolation import is_waiting
from testing.tests.life.neighbours.neighbour import Neighbour
from testing.tests.life.plant import Plant

CLERK: Final = "clerk"
RIVAL: Final = "rival"
PIPELINE: Final = "book-pipeline"
HANDLER: Final = "book-handler"
TICK_S: Final = 6.0
#: Seconds within which a value is read, and that an attempt of either party may take.
READ_S: Final = 10.0
ATTEMPT_S: Final = 5.0
RETRY_S: Final = 1.0
INPUT: Final = mf.route(f"{CLERK}/book/input", str, retention="7d")
BOOK: Final = mf.route("accounts/book/entries", str, retention="7d")
WAYS: Final = ("pipeline", "append", "token")
TOKEN: Final = TokenPrincipal("till", CLERK, TokenRole([]), lambda *_: None)
SCHEMAS: Final[tuple[Any, ...]] = (str, int, mf.Schema.of(list[str], version=2))
STORAGES: Final[tuple[dict[str, Any], ...]] = (
    {"retention": "7d"},
    {"retention": "1s"},
    {"retention": "forever"},
    {"latest": True},
    {},
)


class SecondWriter(Neighbour):
    roles = (
        f'[roles.{CLERK}]\npublishes = ["{BOOK.text}"]\nruns = ["{PIPELINE}"]\n'
        f'[roles.{RIVAL}]\npublishes = ["{BOOK.text}"]'
    )
    nodes = f'{CLERK} = ["{CLERK}"]\n{RIVAL} = ["{RIVAL}"]'

    def __init__(self, plant: Plant) -> None:
        super().__init__(plant)
        self._has_failover = self.dice.random() < 0.5
        self._expected: dict[str, Expectation] = {}
        #: when the handler first got each value
        self._read_at: dict[str, float] = {}
        #: what any reader of the route learns: the incarnation of the pipeline, and how far the clerk counts
        self._incarnation = b""
        self._number = 0
        self._declaration: object = None
        self._is_finishing = False

    async def start(self) -> None:
        self.plant.consumers.ignored |= {PIPELINE, HANDLER}
        await self.mesh.start((CLERK, self._clerk), (RIVAL, self._rival))

    async def finish(self) -> None:
        self._is_finishing = True
        while is_waiting(self.history):
            await self.mesh.advance(1)
            self.history.now = self.mesh.elapsed_s

    async def _rival(self, node: mf.Node, stop: asyncio.Event) -> None:
        stored = Counter[ProducerId]()
        while not self._is_finishing and not stop.is_set():
            if self._incarnation and self._declaration is not None:
                for attack in (self._declare(node), self._forge(node, stored)):
                    with contextlib.suppress(mf.MeshfoldError, TimeoutError):
                        async with asyncio.timeout(ATTEMPT_S):
                            await attack
            await asyncio.sleep(TICK_S)
        await stop.wait()

    async def _declare(self, node: mf.Node) -> None:
        dice = self.dice
        secrecy: Any = dice.choice(("sealed", "sealed", "group", "none"))
        route = mf.route(BOOK.text, dice.choice(SCHEMAS), secrecy=secrecy, **dice.choice(STORAGES))
        is_writer = dice.random() < 0.7
        if is_writer and not route.is_durable:
            await node.admin.query(DECLARE_LIVE, DeclareLive.of([(route, False)]))
        elif is_writer:
            options = ShareOptions.of(route)
            await parts_of(node).store.routes.log.declare(route, options.delivery, options.retention)
        else:
            reader = node.bridge.read(route)
            try:
                await reader.ready(1)
            finally:
                await reader.close()

    async def _forge(self, node: mf.Node, stored: Counter[ProducerId]) -> None:
        """Store the next numbers of a producer of the clerk, before the clerk does."""
        task = task_id(node, TaskName(PIPELINE, "main"), failover=self._has_failover)
        producer_id = self.dice.choice(
            (
                task.with_incarnation(self._incarnation),
                _id_of("p", b""),
                _id_of(f"{TOKEN.name}/p", role_group(node, CLERK)),
            )
        )
        first_seq = stored[producer_id] + 1
        count = max(1, self._number + 3 - first_seq)
        token = self.dice.choice((0, 2**40))
        await parts_of(node).appender._writer(BOOK)
        stored[producer_id] += count
        await store_as(node, BOOK, producer_id, first_seq, ["forged"] * count, token)

    async def _clerk(self, node: mf.Node, stop: asyncio.Event) -> None:
        @node.on(BOOK, name=HANDLER)
        async def handle(event: mf.Event[str]) -> None:
            self._read_at.setdefault(event.value, self.mesh.elapsed_s)
            if (expectation := self._expected.get(event.value)) is not None:
                expectation.met_at = self._read_at[event.value]
            if event.value.startswith("pipeline"):
                self._incarnation = event.incarnation

        node.pipe(INPUT).into(BOOK, name=PIPELINE, failover=self._has_failover)
        await first_of(stop.wait(), self._write(node))

    async def _write(self, node: mf.Node) -> None:
        while True:
            if not self._is_finishing:
                self._number += 1
                for way in WAYS:
                    await self._write_once(node, way)
                await self._check_declaration(node)
            await asyncio.sleep(TICK_S)

    async def _write_once(self, node: mf.Node, way: str) -> None:
        value = f"{way} {self._number}"
        while True:
            try:
                if way == "pipeline":
                    await node.publish(INPUT, value)
                else:
                    principal = TOKEN if way == "token" else None
                    await node.bridge.append(
                        BOOK, [(value, {})], producer="p", sequence=self._number, principal=principal
                    )
                break
            except mf.MeshfoldError:
                await asyncio.sleep(RETRY_S)
        expectation = Expectation(self.mesh.elapsed_s, HANDLER, value, None, READ_S, self._read_at.get(value))
        if not self._is_finishing:
            self._expected[value] = expectation
            self.history.expectations.append(expectation)

    async def _check_declaration(self, node: mf.Node) -> None:
        state = await parts_of(node).store.routes.log.route_states.state(BOOK.address, ATTEMPT_S)
        if state is not None:
            declaration = state.delivery, state.secrecy, state.schema, state.retention
            if self._declaration not in (None, declaration):
                self.history.breaches.append(Breach(RIVAL, f"has declared {BOOK.text} as {declaration}"))
            self._declaration = declaration
