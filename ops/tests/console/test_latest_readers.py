"""Every reader of latest values gives the same answer to the same questions."""

import asyncio
import contextlib
import json
from collections.abc import Callable, Coroutine, MutableMapping
from typing import Any

import pytest

import meshfold as mf
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.window_results import store
from meshfold.core import Graph
from meshfold.core.errors import Fenced
from meshfold.mesh import Reply
from meshfold.testing import SimulatedMesh
from meshfold_connectors.api.access import Access
from meshfold_connectors.api.app import create_app
from meshfold_connectors.api.context import Services
from meshfold_connectors.api.declarations import DeclarationCache
from meshfold_connectors.api.queue_pool import QueuePool
from meshfold_core.asgi import _GUARD_KEY
from meshfold_ops.console.route_feed import RouteFeed

RULES = """
[roles.panel]
publishes = ["plant/>"]
reads = ["plant/>"]
leads = ["kiln"]
[roles.reader]
reads = ["plant/>"]
[nodes]
panel = ["panel-*"]
reader = ["office-*", "fleet-*", "web-*"]
"""
SITE_RULES = '[roles.reader]\nreads = ["plant/>@*"]\n[nodes]\nreader = ["ship-*"]'
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES, grace="30d")]

RETAINED = mf.route("plant/kiln/retained", int, retention="7d")
LATEST = mf.route("plant/kiln/latest", int, latest=True)
BOTH = mf.route("plant/kiln/both", int, retention="7d", latest=True)
LED = mf.route("plant/kiln/led", int, latest=True)
LED_BOTH = mf.route("plant/kiln/led-both", int, retention="7d", latest=True)
TICKS = mf.route("plant/clock/ticks", int, retention="7d")

Values = dict[str | None, int]


def values_of(events: dict[Any, mf.Event[int]]) -> Values:
    return {event.key: event.value for event in events.values()}


class Readers:
    """One reader of each kind for some routes. Each has its own copy of their values."""

    def __init__(self, mesh: SimulatedMesh, nodes: dict[str, mf.Node], routes: list[mf.Route[int]]) -> None:
        self._mesh = mesh
        self._nodes = nodes
        self._routes = routes
        self._followed: dict[tuple[str, mf.Route[int]], Values] = {}
        for route in routes:
            self._follow(route)

    @classmethod
    async def start(
        cls, mesh: SimulatedMesh, site: SimulatedMesh, suffix: str, routes: list[mf.Route[int]]
    ) -> Readers:
        roles = ("office", "fleet", "web")
        started = await mesh.start(*(f"{role}-{suffix}" for role in roles))
        nodes = dict(zip(roles, started, strict=True))
        return cls(mesh, nodes | {"ship": await site.start(f"ship-{suffix}")}, routes)

    def _copy(self, name: str, route: mf.Route[int]) -> Values:
        return self._followed.setdefault((name, route), {})

    def _spawn(self, role: str, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        parts_of(self._nodes[role]).scope.spawn_threadsafe("reading", work)

    def _follow(self, route: mf.Route[int]) -> None:
        office = self._nodes["office"]
        name = route.addr.tokens[4]
        only_values = route.with_options(retention=None, latest=True)

        def stream(reader: str, role: str, read: mf.Route[int]) -> None:
            async def run() -> None:
                async for event in self._nodes[role].stream(read):
                    self._copy(reader, route)[event.key] = event.value

            self._copy(reader, route)
            self._spawn(role, run)

        streamed = route if route.latest else only_values
        stream("stream", "office", streamed)
        stream("fleet", "fleet", streamed.at(mf.route(f"plant/{{unit}}/{name}", int).addr))
        stream("site", "ship", streamed.at_site(self._mesh.name))
        handled = self._copy("handler", route)
        piped = self._copy("pipeline", route)

        @office.on(only_values, name=f"handle-{name}")
        def handle(event: mf.Event[int]) -> None:
            handled[event.key] = event.value

        @office.pipeline(f"pipe-{name}")
        def pipe(graph: Graph) -> None:
            graph.observe(TICKS, lambda _: None)
            graph.observe(only_values, lambda event: piped.update({event.key: event.value}))

        followed = self._copy("HTTP follow", route)
        shown = self._copy("console", route)

        def on_message(body: bytes) -> None:
            if body.startswith(b"data: "):
                followed.update({row["key"]: row["value"] for row in json.loads(body[6:])["events"]})

        async def show() -> None:
            async with contextlib.aclosing(RouteFeed(self._nodes["web"])(route.text)) as feed:
                async for page in feed:
                    shown.clear()
                    shown.update({row.key: int(row.cells[0][1]) for row in page.latest})

        self._spawn("web", lambda: self._get(f"{route.text}/follow", b"latest=true", on_message))
        self._spawn("web", show)

    async def _get(self, path: str, query: bytes, on_body: Callable[[bytes], object]) -> None:
        """Send a request to the application of the HTTP API. The simulation has no HTTP server."""
        node = self._nodes["web"]
        scope = parts_of(node).scope
        access = Access(node, [route.text for route in self._routes])
        cache = DeclarationCache(node, scope, ())
        services = Services(node, access, cache, QueuePool(node, access, scope), asyncio.Event())

        async def receive() -> Any:
            await asyncio.Event().wait()

        async def send(message: MutableMapping[str, Any]) -> None:
            assert message.get("status", 200) == 200
            if body := message.get("body"):
                on_body(body)

        request = {"type": "http", "method": "GET", "path": f"/v1/routes/{path}", "query_string": query}
        connection = {"headers": [(b"host", b"localhost")], _GUARD_KEY: lambda: None}
        await create_app(services, None, ())(request | connection, receive, send)

    async def _ask(self, route: mf.Route[int], keys: list[str | None]) -> dict[str, Values]:
        nodes = self._nodes
        fleet = route.at(mf.route(f"plant/{{unit}}/{route.addr.tokens[4]}", int).addr)
        bodies: list[bytes] = []
        await Reply(self._get(f"{route.text}/latest", b"", bodies.append), parts_of(nodes["web"]).scope.loop)
        commands = {key: f"route latest {route.text} --key {key} --json" for key in keys}
        return {
            "Node.latest": values_of(await nodes["office"].latest(route)),
            "Node.latest of a fleet": values_of(await nodes["fleet"].latest(fleet)),
            "Node.latest of a site": values_of(await nodes["ship"].latest(route.at_site(self._mesh.name))),
            "HTTP get": {row["key"]: row["value"] for row in json.loads(bodies[0])["events"]},
            "command": {
                key: (await self._mesh.command(line)).json["value"] for key, line in commands.items()
            },
        }

    async def expect(self, expected: dict[mf.Route[int], Values]) -> None:
        await self._mesh.advance(6)
        for route in self._routes:
            answers = await self._ask(route, list(expected[route]))
            answers |= {name: values for (name, read), values in self._followed.items() if read == route}
            assert len(answers) == 12
            assert {name: values for name, values in answers.items() if values != expected[route]} == {}, (
                route
            )

    async def stop(self, site: SimulatedMesh) -> None:
        for role, node in self._nodes.items():
            await (site if role == "ship" else self._mesh).stop(node.name)


async def store_with_token(node: mf.Node, route: mf.Route[int], value: int, token: int) -> None:
    """Store an event as a former leader does that has not noticed its successor yet."""
    with node.bridge.graph.links.tap(route) as tap:
        node.bridge.graph.publish(route, value, key="fenced")
        batch = tap.drain()
    assert batch is not None
    parts = parts_of(node)
    await Reply(parts.store.routes.log.append(route, batch, token=token), parts.scope.loop)


# The shorter time already exceeds the retention and two key epochs.
@pytest.mark.parametrize("offline", ["15d", pytest.param("366d", marks=pytest.mark.soak)])
async def test_all_readers_have_the_same_latest_values(simulated_mesh: SimulatedMesh, offline: str) -> None:
    mesh = simulated_mesh
    site = await mesh.add_site("north", grace="30d", rules=SITE_RULES)
    await mesh.link(site, routes=["plant/>"])
    old, new = await mesh.start("panel-1", "panel-2")
    unled = [RETAINED, LATEST, BOTH]
    led = [LED, LED_BOTH]
    for route in unled:
        await old.publish(route, 7, key="once", until="broker")
    async with old.election("kiln").lead() as former:
        for route in led:
            old.bridge.share(route, token=former.token)
            old.bridge.read(route)
            await old.publish(route, 7, key="once", until="broker")
    running = await Readers.start(mesh, site, "a", unled + led)
    every: list[int] = []
    await new.on(BOTH, name="every")(lambda value: every.append(value)).ready()
    await mesh.advance(3)

    # A panel that was offline uploads an older value.
    with mesh.disconnect("panel-1"):
        for panel, value in (old, 900), (new, 20):
            for route in unled:
                await panel.publish(route, value, key="late")
            await mesh.advance(2)
    await mesh.advance(10)
    # An old window is corrected.
    for route in unled:
        await store(new, route, 2, 300, key="window", final=True)
        await store(new, route, 1, 101, key="window", final=True)
    # The former leader writes after the new one.
    async with new.election("kiln").lead() as lease:
        for route in led:
            new.bridge.share(route, token=lease.token)
            await new.publish(route, 20, key="fenced", until="broker")
            await mesh.advance(1)
            with pytest.raises(Fenced):
                await old.publish(route, 900, key="fenced")
            assert values_of(old.bridge.graph.latest_by_key(route)) == {"once": 7, "fenced": 20}
            await store_with_token(old, route, 900, former.token.number)
            assert values_of(await old.latest(route)) == {"once": 7, "fenced": 20}

    expected: dict[mf.Route[int], Values] = {route: {"once": 7, "late": 20, "window": 300} for route in unled}
    expected |= {route: {"once": 7, "fenced": 20} for route in led}
    await running.expect(expected)
    assert every == [7, 20, 900, 300, 101], "a handler with an offset gets every event"
    assert sorted(event.value for event in await new.history(BOTH)) == sorted(every)

    await running.stop(site)
    for name in "panel-1", "panel-2":
        await mesh.stop(name)
    await mesh.skip(offline)
    joined = await Readers.start(mesh, site, "b", [LATEST, BOTH, *led])
    await joined.expect(expected)
