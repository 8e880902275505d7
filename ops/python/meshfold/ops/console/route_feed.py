"""The values of a route. The console reads a route like any node, but only while a page shows it."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncGenerator, Iterator
from itertools import islice
from typing import Any, Final

import msgspec
from meshfold.core import Action, Event, Route
from meshfold.core.errors import MeshfoldError
from meshfold.mesh import Bridge
from meshfold.mesh.node import Node
from meshfold.mesh.protocol.call import Record
from meshfold.ops.console.schedule import next_step
from meshfold.ops.lookup.routes import LOAD_S, ReadArguments, find_route

__all__ = ("RouteFeed",)

KEYS_MAX: Final = 100
#: The newest of them that get a picture.
PICTURES_MAX: Final = 4
#: Events in one update. The chart of a faster route shows the newest, and says how many it left out.
POINTS_MAX: Final = 200
#: Events that are kept, so that their causes are still known when somebody asks.
RETAINED_EVENTS: Final = 2000
RETAINED_BYTES: Final = 4 * 1024 * 1024
FIELDS_MAX: Final = 16
VALUE_BYTES_MAX: Final = 16 * 1024
TEXT_CHARS_MAX: Final = 400


class _Row(Record, frozen=True):
    id: str
    key: str | None
    time_ms: float
    value: str
    taints: list[str]
    #: the `data:` URL of a picture of its tensor
    picture: str | None = None


class _Values(Record, frozen=True):
    keys: int
    latest: list[_Row]
    #: the time in ms, the key and the numbers of each new event, and how many were left out so far
    points: list[tuple[float, str | None, dict[str, float]]]
    skipped: int


class RouteFeed:
    """Reads routes for pages. Pages that show the same route share its bridge."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._pages: Counter[str] = Counter()
        #: how each of these routes is read; its first page decides
        self._options: dict[str, ReadArguments] = {}

    async def __call__(self, text: str) -> AsyncGenerator[_Values]:
        """Yield the latest value of each key, and the numbers in the events since the last update.

        :raises GrantDenied: as soon as no grant opens the route
        :raises ConfigError: if there is no such route
        :raises MeshfoldError: as `Bridge.ready`, if the values have to come from the store
        """
        route, options = await find_route(self._node, text)
        require = self._node.inspector.require
        graph = self._node.graph
        require(Action.PAYLOAD_OPEN, route)
        graph.flow.retain(route, history=RETAINED_EVENTS, max_bytes=RETAINED_BYTES)
        async with self._reading(route, options) as bridge:
            with graph.stream(route, capacity=POINTS_MAX, overflow="drop_oldest") as stream:
                while True:
                    require(Action.PAYLOAD_OPEN, route)
                    if self._options[route.address]:
                        await bridge.ready(LOAD_S)
                    latest = graph.latest_by_key(route)
                    yield _Values(
                        keys=len(latest),
                        latest=[
                            _row(event, pictured=at < PICTURES_MAX)
                            for at, event in enumerate(islice(reversed(latest.values()), KEYS_MAX))
                        ],
                        points=[_point(event) for event in stream.blocking(timeout=0)][-POINTS_MAX:],
                        skipped=sum(stream.counters.dropped.values()),
                    )
                    await next_step()

    @contextlib.asynccontextmanager
    async def _reading(self, route: Route[Any], options: ReadArguments) -> AsyncGenerator[Bridge]:
        options = self._options.get(route.address, options)
        bridge = self._node.read(route, **options)
        self._options[route.address] = options
        self._pages[route.address] += 1
        try:
            yield bridge
        finally:
            self._pages[route.address] -= 1
            if not self._pages[route.address]:
                del self._pages[route.address], self._options[route.address]
                await asyncio.shield(bridge.close())


def _value(event: Event[Any]) -> Any:
    try:
        # Without NumPy, reading the value raises an error that names the extra.
        if event.route.schema.kind == "tensor" and event.value is not None:
            from meshfold.core.model.pictures import outline_of

            return outline_of(event)
        size = event.payload_size
        return event.route.schema.plain(event.value) if size <= VALUE_BYTES_MAX else f"({size} bytes)"
    except MeshfoldError as error:
        return f"({error.what})"


def _picture(event: Event[Any]) -> str | None:
    try:
        from meshfold.core.model.pictures import picture_of

        return picture_of(event)
    except (ImportError, MeshfoldError):
        # The text of the row says what is wrong.
        return None


def _row(event: Event[Any], *, pictured: bool) -> _Row:
    # As text, because a browser would round integers beyond 53 bits.
    text = msgspec.json.format(msgspec.json.encode(_value(event)), indent=0).decode()
    return _Row(
        id=event.id,
        key=event.key,
        time_ms=event.time / 1e6,
        value=text if len(text) <= TEXT_CHARS_MAX else text[:TEXT_CHARS_MAX] + "…",
        taints=event.taints,
        picture=_picture(event) if pictured and event.route.schema.kind == "tensor" else None,
    )


def _point(event: Event[Any]) -> tuple[float, str | None, dict[str, float]]:
    return event.time / 1e6, event.key, dict(islice(_numbers(_value(event), ""), FIELDS_MAX))


def _numbers(value: Any, path: str) -> Iterator[tuple[str, float]]:
    if isinstance(value, int | float):
        yield path or "value", value
    elif isinstance(value, dict):
        for name, item in value.items():
            yield from _numbers(item, f"{path}.{name}" if path else name)
