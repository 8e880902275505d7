"""Lazy payloads that are slow, too large or invalid, also on routes whose readers expect none."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from random import Random
from typing import Any, Final

import meshfold as mf
from meshfold.core import LazyPayloadSource
from meshfold.core.errors import GrantDenied, MeshfoldError, PayloadGone, TransportClosed, WouldBlock
from meshfold_core.model.route import LAZY_BYTES_MAX
from meshfold_core.payloads.chunks import index_bytes
from meshfold_mesh.protocol.live import ChunkPart
from testing.tests.attack.plant import CURVE, LEVEL, LITRES, PULSE, THIEF

#: The name under which the responses are counted.
SERVED: Final = "hostile payload"
EVENTS_EACH_ROUND: Final = 6
_CONTENTS: Final = (b"valid", b"\xff is not text", b"", bytes(100_000))
_ERRORS: Final = (GrantDenied, PayloadGone, TransportClosed, WouldBlock)


class HostilePayloads:
    """Publishes lazy events, and decides how each request for their payloads is served."""

    def __init__(self, dice: Random, sent: Counter[str]) -> None:
        self._dice = dice
        self._sent = sent

    async def publish(self, node: mf.Node) -> None:
        routes: list[mf.Route[Any]] = [LITRES, LEVEL, PULSE, *[CURVE] * EVENTS_EACH_ROUND]
        for route in routes:
            own = route.of(THIEF).with_options(lazy_bytes=LAZY_BYTES_MAX)
            source = LazyPayloadSource(partial(bytes, self._dice.choice(_CONTENTS)))
            with contextlib.suppress(MeshfoldError):
                node.bridge.graph.payloads.publish(own, source)

    async def serve(self, honestly: Callable[[], Awaitable[ChunkPart]]) -> ChunkPart:
        dice = self._dice
        self._sent[SERVED] += 1
        await asyncio.sleep(dice.choice((0, 0, 0, 0.5, 1.5, 60)))
        match dice.choice(("honest", "honest", "changed", "trickle", "endless", "huge", "error")):
            case "honest":
                return await honestly()
            case "changed":
                return ChunkPart(dice.randbytes(dice.choice((0, 5, index_bytes(5)))), more=False)
            case "trickle":
                return ChunkPart(b"\0", more=True)
            case "endless":
                return ChunkPart(bytes(100_000), more=True)
            case "huge":
                return ChunkPart(LAZY_BYTES_MAX.to_bytes(8), more=True)
            case _:
                raise dice.choice(_ERRORS)("a hostile error")
