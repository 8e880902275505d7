"""`Plant`: a simulated mesh with the plant's apps, and what its operator and its machines do.

A node is *switched on* or *off*. One that is on is started again when its process ends, as systemd would do.
An action *claims* the node whose process it stops or pauses, so that no other one does so meanwhile. It
declares each *trouble* that it causes: the model excuses nothing else.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

from meshfold.mesh import Node
from meshfold.testing import CommandFailed, SimulatedMesh
from testing.tests.life.advice import AdviceFollower
from testing.tests.life.consumer_commands import ConsumerCommands
from testing.tests.life.gateway import Gateway
from testing.tests.life.line_pc import LINE_PC, gateway_file, line_pc
from testing.tests.life.model.delivery import not_stored
from testing.tests.life.model.history import (
    AT_GATEWAY,
    BALANCE,
    EVERYONE,
    FILE,
    FIRST_GATEWAY,
    PIPELINE,
    QUEUE,
    SITE,
    SUMMARIES,
    TABLE,
    TOTALS,
    ConsumerAction,
    Finding,
    Period,
    Permission,
    PermissionChanged,
    Row,
    RowId,
    Rows,
    StatusSeen,
    Trouble,
    WindowCounts,
)
from testing.tests.life.model.recovery import behind
from testing.tests.life.model.violation import CATCH_UP_S, CLEAR_S
from testing.tests.life.readers import head_office, office, visitor
from testing.tests.life.records import COUNTS_WIDTH_NS, READINGS, results_of
from testing.tests.life.rules import plant_rules
from testing.tests.life.sizes import measure
from testing.tests.life.worker import Worker
from testing.tests.life.world import CONTROL, Layout, World

App = Callable[[Node, asyncio.Event], Awaitable[None]]

BROKER: Final = "broker"
OFFICE: Final = "office"
HEAD_OFFICE: Final = "head-office"
OTHER_SITE: Final = "bergen"
#: Seconds after which a process that has ended is started again.
RESPAWN_S: Final = 2.0
#: Seconds between two looks at the plant while it recovers.
LOOK_S: Final = 1.0
STATUS_S: Final = 3.0


def voters_of(layout: Layout) -> tuple[str, ...]:
    return tuple(f"v{number + 1}" for number in range(layout.voters))


class Stuck(Exception):
    """The plant has not recovered in time, so its life ends here. The model says what is wrong."""


class Plant:
    def __init__(self, mesh: SimulatedMesh, layout: Layout, rules: Callable[..., str] = plant_rules) -> None:
        self.mesh = mesh
        #: like `plant_rules`, with the roles of the neighbours
        self.rules = rules
        self.world = World(layout, random.Random(f"world {mesh.seed}"), lambda: mesh.elapsed_s)
        self.history = self.world.history
        self.history.consumers = tuple(part for part in layout.parts if part != CONTROL)
        self.history.has_setpoint = CONTROL in layout.parts
        self.history.retention_s = float("inf") if layout.release.retention == "forever" else 7 * 86400.0
        self.history.retention_events = layout.release.retention_events
        if layout.release.has_counts:
            self.history.windows[SUMMARIES] = WindowCounts(COUNTS_WIDTH_NS)
        self.voters = voters_of(layout)
        self.workers = [f"worker-{number + 1}" for number in range(layout.workers)]
        self.gateways: list[str] = []
        #: the software that a new node gets
        self.release = layout.release
        self.other_site: SimulatedMesh | None = None
        self.gateway_file = mesh.root_key.with_name("line.toml")
        self.consumers = ConsumerCommands(mesh, self.world)
        self.advice = AdviceFollower(mesh, self.history, self.consumers)
        for name in (BALANCE, PIPELINE, SUMMARIES, TOTALS):
            self.advice.readers[name] = partial(self._rows, name)
        #: the consumers that may have dead letters, with what the operator does about them after the round
        self.failing: dict[str, ConsumerAction] = {}
        self._chosen: set[str] = set()
        self._barred_writers: set[str] = set()
        self._applying = asyncio.Lock()
        self._switched_on: dict[str, None] = dict.fromkeys(self.voters)
        self._claimed: set[str] = set()
        self._names = 0

    @property
    def apps(self) -> list[str]:
        """The nodes with the plant's software."""
        return [*self.gateways, *self.workers, OFFICE, *[LINE_PC] * (FILE in self.history.consumers)]

    def nodes_of(self, consumer: str) -> list[str]:
        """Return the nodes that may run a consumer."""
        return [OFFICE] if consumer == TABLE else [FIRST_GATEWAY] if consumer in AT_GATEWAY else self.workers

    def choose(self, dice: random.Random, consumers: Sequence[str]) -> str | None:
        """Return one of these consumers that the plant has, unless other actions have chosen them all."""
        free = [name for name in consumers if name in self.history.consumers and name not in self._chosen]
        if not free:
            return None
        self._chosen.add(consumer := dice.choice(free))
        self.mesh.record(f"{consumer} is chosen")
        return consumer

    # Building

    async def build(self) -> None:
        """Set the plant up as the guides say, and start it."""
        layout = self.world.layout
        apps: dict[str, App] = {
            OFFICE: partial(office, self.world),
            **dict.fromkeys(self.workers, self._worker),
        }
        if FILE in layout.parts:
            self.gateway_file.write_text(gateway_file())
            apps[LINE_PC] = partial(line_pc, self.world, self.gateway_file)
        for name in self.workers:
            self.record_permission(name, "write", held=True)
        await self._join(apps, ("read", "lead"))
        await self.add_gateways(layout.gateways)
        if SITE in layout.parts:
            await self._add_site()
        await self.recover()

    async def _join(self, apps: dict[str, App], permissions: Sequence[Permission]) -> None:
        for name in apps:
            self.world.releases[name] = self.release
            for permission in permissions:
                self.record_permission(name, permission, held=True)
        await self.mesh.start(*apps.items())
        self._switched_on |= dict.fromkeys(apps)

    async def add_gateways(self, count: int) -> list[str]:
        names = [f"gw-{len(self.history.sensors) + number + 1}" for number in range(count)]
        for name in names:
            self.history.sensors[name] = Period(self.mesh.elapsed_s)
        await self._join({name: self.gateway_app(name) for name in names}, ("publish",))
        self.gateways += names
        return names

    async def add_visitor(self) -> str:
        name = self.new_name("visitor")
        await self._join({name: partial(visitor, self.world)}, ("read",))
        return name

    def new_name(self, kind: str) -> str:
        self._names += 1
        return f"{kind}-{self._names}"

    def gateway_app(self, name: str) -> App:
        async def gateway(node: Node, stop: asyncio.Event) -> None:
            await Gateway(self.world, name, self.mesh.folder(name), node).run(stop)

        return gateway

    async def _worker(self, node: Node, stop: asyncio.Event) -> None:
        await Worker(self.world, node).run(stop)

    async def _add_site(self) -> None:
        self.other_site = await self.mesh.add_site(OTHER_SITE)
        await self.mesh.link(self.other_site, routes=[READINGS["first"].text])
        self.world.releases[HEAD_OFFICE] = self.release
        self.record_permission(HEAD_OFFICE, "read", held=True)
        await self.other_site.start((HEAD_OFFICE, partial(head_office, self.world, self.mesh.name)))

    # The operator

    async def let_write(self, name: str, *, allowed: bool) -> None:
        """Change the rules, so that a worker may write the setpoint, or may not."""
        async with self._applying:
            if allowed:
                self.record_permission(name, "write", held=True)
                self._barred_writers.discard(name)
            else:
                self._barred_writers.add(name)
            await self.mesh.apply(
                self.rules(worker for worker in self.workers if worker not in self._barred_writers)
            )
            if not allowed:
                self.record_permission(name, "write", held=False)

    async def retire(self, name: str) -> None:
        """End a membership. The node's process goes on, if it can."""
        self._switched_on.pop(name, None)
        self.history.retired_at[name] = self.mesh.elapsed_s
        await self.mesh.command(f"node retire {name}")
        for permission in ("read", "publish", "write", "lead"):
            self.record_permission(name, permission, held=False)

    def record_permission(self, name: str, permission: Permission, *, held: bool) -> None:
        self.history.permissions.append(PermissionChanged(self.mesh.elapsed_s, name, permission, held))

    def install(self, *names: str, **changes: Any) -> None:
        """Change the software of some nodes. It runs from their next start."""
        for name in names:
            self.world.releases[name] = replace(self.world.releases[name], **changes)

    async def deploy(self, *names: str, **changes: Any) -> None:
        """Stop some nodes, and start them with changed software."""
        async with self.switched_off(*names):
            self.install(*names, **changes)

    # Machines

    @contextlib.contextmanager
    def trouble(
        self,
        name: str,
        *,
        shows: str | None = None,
        warns: bool = False,
        halts: tuple[str, ...] = (),
        leaves: tuple[str, ...] = (),
        may_end: tuple[str, ...] = (),
        only: str | None = None,
    ) -> Iterator[None]:
        """Declare that the plant is disturbed while a block runs. See `Trouble` for the parameters."""
        trouble = Trouble(
            self.mesh.elapsed_s,
            name=name,
            shows=shows,
            warns=warns,
            halts=halts,
            leaves=leaves,
            may_end=may_end,
            only=only,
        )
        self.history.troubles.append(trouble)
        try:
            yield
        finally:
            trouble.end = self.mesh.elapsed_s

    @contextlib.asynccontextmanager
    async def claim(self, *names: str) -> AsyncIterator[None]:
        await self.mesh.until(lambda: self._claimed.isdisjoint(names), within="10m")
        self._claimed.update(names)
        try:
            yield
        finally:
            self._claimed.difference_update(names)

    @contextlib.asynccontextmanager
    async def switched_off(
        self, *names: str, kill: bool = False, shows: str | None = None
    ) -> AsyncIterator[None]:
        """Stop or kill some processes, and start them after the block."""
        async with self.claim(*names):
            with self.trouble("switched off", shows=shows, halts=names, leaves=() if kill else names):
                for name in names:
                    if kill:
                        self.mesh.kill(name)
                    else:
                        await self.mesh.stop(name)
                yield
                for name in names:
                    self.mesh.launch(name)

    async def restart(self, *names: str, kill: bool = False) -> None:
        async with self.switched_off(*names, kill=kill):
            pass

    async def supervise(self) -> None:
        """Start the processes again that have ended by themselves."""
        while True:
            await asyncio.sleep(RESPAWN_S)
            for name in self._switched_on:
                if name not in self._claimed and not self.mesh.is_running(name):
                    self.mesh.record(f"{name} has ended, and is started again")
                    self.mesh.launch(name)

    async def skip(self, duration: str) -> None:
        with self.trouble(f"{duration} pass", halts=(EVERYONE,)):
            await self.mesh.skip(duration)

    # Looking

    async def look_at_status(self) -> bool:
        """Run `meshfold status`, and return whether it is clean."""
        asked_at = self.mesh.elapsed_s
        try:
            status = await self.mesh.status()
        except CommandFailed as error:
            seen = StatusSeen(asked_at, self.mesh.elapsed_s, (str(error),), answered=False)
        else:
            unexpected = (line for line in status.problems if not self.consumers.is_expected(line))
            problems = (*unexpected, *status.silent)
            seen = StatusSeen(asked_at, self.mesh.elapsed_s, problems, warnings=tuple(status.warnings))
        self.history.statuses.append(seen)
        self.mesh.record(f"status: {' | '.join(seen.problems) or 'clean'}")
        return not seen.problems

    async def resolve_dead_letters(self) -> None:
        """Compare what the commands say about the dead letters of this round.

        Then redrive or discard them.
        """
        if not self.failing:
            return
        await self.catch_up()
        await self.consumers.audit(is_idle=False)
        while self.failing:
            consumer, action = self.failing.popitem()
            with self.trouble(f"{action} of dead letters", only=consumer):
                await self.consumers.run(action, consumer)

    async def look_at_store(self) -> None:
        """Note which readings a new reader gets.

        The gateways have as long to refill the store as any part has to catch up.
        """
        while True:
            if (node := self.mesh.node(OFFICE)) is not None:
                events = await node.history(READINGS[self.world.releases[OFFICE].schema])
                self.history.stored = {event.value.number for event in events}
            if not not_stored(self.history) or self.mesh.elapsed_s > self.history.calm_since + CATCH_UP_S:
                return
            await self.mesh.advance(STATUS_S)

    async def measure(self, repeated: str, *, quiet: bool = False) -> None:
        """Note the sizes after one repetition of something. See `sizes.measure` for `quiet`."""
        sizes = await measure(self.mesh, [*self.voters, *self.apps], quiet=quiet)
        self.history.sizes.setdefault(repeated, []).append(sizes)

    async def catch_up(self) -> None:
        """Wait until all parts work and have caught up.

        :raises Stuck: if that takes longer than the model allows
        """
        begun = self.mesh.elapsed_s
        looks = 0
        while parts := self._behind():
            if self.mesh.elapsed_s > max(begun, self.history.calm_since) + CATCH_UP_S + 5:
                raise Stuck(f"behind: {', '.join(parts)}")
            looks += 1
            for part in parts:
                if (part in self.failing and looks % 3 == 2) or (part == QUEUE and looks % 10 == 0):
                    await self.consumers.look_at_dead_letters(part)
            await self.mesh.advance(LOOK_S)

    async def recover(self) -> None:
        """Wait until the plant has caught up, and `status` is clean.

        :raises Stuck: if that takes longer than the model allows
        """
        try:
            await self.catch_up()
        except Stuck:
            await self.look_at_status()
            raise
        pause_s = STATUS_S
        while not await self.look_at_status():
            if self.history.statuses[-1].asked_at > self.history.calm_since + CLEAR_S:
                raise Stuck("status is not clean")
            if self.history.store_damaged_at and self.history.statuses[-1].answered:
                await self.advice.follow(self._may_be_lost)
            await self.mesh.advance(
                min(pause_s, max(LOOK_S, self.history.calm_since + CLEAR_S - self.mesh.elapsed_s))
            )
            pause_s *= 2

    def _may_be_lost(self, finding: Finding) -> bool:
        """Return whether the store has lost events whose producer may be gone. Other readings must return."""
        is_refilled = finding.subject == READINGS["first"].text and not self.history.outbox_lost_at
        return finding.is_of_store and not is_refilled

    async def _rows(self, consumer: str) -> Rows:
        """Return the stored results of a pipeline."""
        node = await self.mesh.until(lambda: self.mesh.node(OFFICE))
        return {
            RowId(consumer, str(event.value.reading), event.time): Row(
                event.value.grams, "STATE_PARTIAL" in event.taints
            )
            for event in await node.history(results_of(consumer))
        }

    def _behind(self) -> list[str]:
        self.history.now = self.mesh.elapsed_s
        return behind(self.history)
