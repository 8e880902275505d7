"""`Gateway`: runs a file on a node, and follows its changes.

A change is checked as a whole before anything is touched. Connectors that have not changed stay connected. While the actors are
exchanged, the sources and readers pause, and the new actors get the states of the old ones. A graph keeps the schema of each route
for good, so a change of one needs a new node, in the same process.

Invariant: if a version cannot run, the one before it runs on, and that is a problem until the file changes again.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any, Final

from meshfold.connectors.gateway.plan import Plan, Planned, Surroundings, digest_of
from meshfold.core import FlowPolicy, Graph
from meshfold.core.actors.files.syntax import read_file
from meshfold.core.actors.spec import Crossing, Note
from meshfold.core.concurrency.tasks import all_of, wait_for_event
from meshfold.core.errors import MeshfoldError, SchemaMismatch, TransportTimeout, WiringError
from meshfold.core.logs import get_logger
from meshfold.mesh import Bridge, Node

__all__ = ("Gateway",)

#: Seconds between two looks at the file. A change is applied when two looks agree, so a file that is half written is not.
LOOK_S: Final = 0.5
#: Seconds that a start waits for the voters to accept the schemas of its routes.
READY_S: Final = 10.0
#: The name under which the position in a route of another node is saved.
READER: Final = "gateway"
_WAITING: Final = FlowPolicy("propagate", overflow="block")

_log = get_logger("meshfold.gateway")


class _SavedOnNode:
    """Runs all actors here, and saves their states in the cuts of the node. Implements `Placement`."""

    def __init__(self, node: Node, network: str) -> None:
        self._host = node.network_host
        self._network = network
        self._is_attached = False

    def runs_here(self, on: str | None) -> bool:
        return True

    def check(self, graph: Graph, network: str, crossings: Sequence[Crossing], stored: bool) -> None:
        """There is nothing to refuse."""

    def prepare(self, crossings: Sequence[Crossing]) -> None:
        """The gateway shares its routes itself."""

    def open(self) -> None:
        """The gateway reads its routes itself."""

    def restore(self, note: Note) -> None:
        if not self._is_attached:
            self._wait(self._host.attach(self._network, note, restore=True))
            self._is_attached = True

    def save(self) -> None:
        if self._is_attached:
            self._is_attached = False
            self._wait(self._host.detach(self._network))

    def _wait(self, work: Coroutine[Any, Any, None]) -> None:
        asyncio.run_coroutine_threadsafe(work, self._host.loop).result()


class _Installation:
    """What runs on one node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._actors = contextlib.AsyncExitStack()
        self._connectors: dict[str, tuple[Planned, Bridge]] = {}

    async def share(self, plan: Plan) -> None:
        """Share the routes that the plan publishes on. Raises if the node may not, or the voters refuse a schema."""
        shares = [
            self._node.share(
                route,
                contract="effectively_once",
                flow=_WAITING,
                keep_bytes=plan.document.routes[name].keep_bytes,
            )
            for name, route in plan.written.items()
        ]
        with contextlib.suppress(TransportTimeout):
            await all_of(share.ready(READY_S) for share in shares)

    async def start_actors(self, plan: Plan) -> None:
        """Start the actors with their saved states, and then their readers; all of that or nothing."""
        node = self._node
        net, pairs = plan.declare(node.graph, _SavedOnNode(node, plan.network.name))
        async with contextlib.AsyncExitStack() as started:
            for source, sink in pairs:
                started.enter_context(node.graph.connect(source, sink))
            await asyncio.to_thread(net.start)
            started.push_async_callback(asyncio.to_thread, net.close)
            for route in plan.read:
                reader = node.read(route, contract="effectively_once", name=READER)
                started.push_async_callback(_close, reader)
            self._actors = started.pop_all()

    async def stop_actors(self) -> None:
        """Stop them. Their states stay in the node's cuts."""
        await self._actors.aclose()

    async def stop_connectors(self, staying: dict[str, Planned]) -> None:
        """Close the connectors, except those that are the same in `staying`."""
        leaving = [
            name
            for name, (planned, _) in self._connectors.items()
            if name not in staying or staying[name].identity != planned.identity
        ]
        await all_of([self._connectors.pop(name)[1].close() for name in leaving])

    def start_connectors(self, plan: Plan) -> None:
        """Start those that do not run."""
        for name, planned in plan.connectors.items():
            if name in self._connectors:
                continue
            if planned.kind == "source":
                run = self._node.source(name, planned.connector, into=planned.route, **planned.options)
            else:
                run = self._node.sink(name, planned.connector, of=planned.route, **planned.options)
            self._connectors[name] = planned, run

    async def change(self, before: Plan, after: Plan) -> None:
        """Go from one plan to another. After an error, the first one runs again."""
        await self.share(after)
        await self._exchange_actors(before, after)
        try:
            await self.stop_connectors(after.connectors)
            self.start_connectors(after)
        except MeshfoldError:
            await self.stop_connectors(before.connectors)
            await self._exchange_actors(after, before)
            self.start_connectors(before)
            raise

    async def _exchange_actors(self, before: Plan, after: Plan) -> None:
        if _actors_of(before) != _actors_of(after):
            async with self._node.network_host.pausing_sources():
                await self.stop_actors()
                try:
                    await self.start_actors(after)
                except MeshfoldError:
                    await self.start_actors(before)
                    raise


async def _close(bridge: Bridge) -> None:
    await bridge.close()


def _actors_of(plan: Plan) -> object:
    return plan.network, plan.links, plan.routes, plan.read


class Gateway:
    """A file that runs. Call `run` with a new node for as long as `take_wish_for_new_node` returns true afterwards.

    :raises MeshfoldError: the first error of the file
    """

    def __init__(self, file: Path, surroundings: Surroundings) -> None:
        self._file = file
        self._surroundings = surroundings
        self._seen: dict[Path, bytes] = {}
        self.plan = self._load()
        #: the plan that has run before a change which needs a new node, until that change runs
        self._fallback: Plan | None = None
        #: why the file is not what runs
        self._refusal = ""
        self._wants_new_node = False

    def _load(self) -> Plan:
        self._seen = {self._file: digest_of(self._file)}
        plan = Plan(self._file, read_file(self._file), self._surroundings)
        self._seen = plan.digests
        if plan.errors:
            raise plan.errors[0]
        return plan

    def take_wish_for_new_node(self) -> bool:
        """Return whether the last `run` has ended only to get a new node, and forget that."""
        wants = self._wants_new_node
        self._wants_new_node = False
        return wants

    async def run(self, node: Node, stop: asyncio.Event) -> None:
        """Run on a node that has nothing else, until `stop` is set. It sets that itself if it wants a new node.

        :raises MeshfoldError: if the first version cannot start, as when a saved state does not fit its actor
        """
        installation = _Installation(node)
        for pack in getattr(self._surroundings.packs, "used_unsigned", ()):
            node.admin.note_unsigned_pack(pack)
        try:
            if await self._start(installation):
                await self._follow(node, installation, stop)
        finally:
            await installation.stop_connectors({})
            await installation.stop_actors()
        self._wants_new_node = not stop.is_set()
        stop.set()

    async def _start(self, installation: _Installation) -> bool:
        """Return False if the earlier plan has to run again."""
        fallback = self._fallback
        self._fallback = None
        try:
            await installation.share(self.plan)
            await installation.start_actors(self.plan)
            installation.start_connectors(self.plan)
        except MeshfoldError as error:
            if fallback is None:
                raise
            self.plan = fallback
            self._refusal = str(error)
            return False
        return True

    async def _follow(self, node: Node, installation: _Installation, stop: asyncio.Event) -> None:
        """Return at the stop, or when a change needs a new node."""
        last = self._seen
        while self._fallback is None:
            if self._refusal:
                text = f"the change of {self._file.name} is not applied, and the version before it runs"
                node.graph.problems.report("gateway file", f"{text}: {self._refusal}")
            else:
                node.graph.problems.clear("gateway file")
            if await wait_for_event(stop, LOOK_S):
                return
            present = await asyncio.to_thread(lambda: {path: digest_of(path) for path in self._seen})
            if present == last != self._seen:
                try:
                    await self._apply(installation, await asyncio.to_thread(self._load))
                except MeshfoldError as error:
                    self._refusal = str(error)
                    _log.error("the change of %s is not applied: %s", self._file, error)
            last = present

    async def _apply(self, installation: _Installation, plan: Plan) -> None:
        before = self.plan
        if plan.network.name != before.network.name:
            raise WiringError(
                "the states of the actors are saved under the name of the network", fix="keep it", item="name"
            )
        try:
            if _changes_a_route(before, plan):
                self._fallback = before
            else:
                await installation.change(before, plan)
        except SchemaMismatch:
            self._fallback = before
        self.plan = plan
        self._refusal = ""
        _log.info("the change of %s is applied", self._file)


def _changes_a_route(before: Plan, after: Plan) -> bool:
    """Whether a route is declared in another way, or is no longer published here."""
    entries = {entry.address: entry for entry in before.document.routes.values()}
    is_changed = any(entries.get(entry.address, entry) != entry for entry in after.document.routes.values())
    return is_changed or not set(before.written.values()) <= set(after.written.values())
