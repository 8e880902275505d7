"""The node of the lamp."""

import contextlib
from collections.abc import AsyncGenerator

import meshfold as mf
from meshfold.core import WriteBinding
from meshfold.core.writes import Shadow

brightness = WriteBinding.logical("lamp-3", "light", "brightness", schema=mf.Schema.float("percent"))


async def dim(percent: float) -> float:
    """Set your device here, and return the value that it took. This one is limited to 70."""
    if percent < 0:
        raise ValueError("the brightness cannot be negative")
    return min(percent, 70.0)


@contextlib.asynccontextmanager
async def running_lamp() -> AsyncGenerator[Shadow[float, float]]:
    async with mf.Node.open("lamp-3", context="home") as node:
        shadow = node.bridge.graph.writes.bind(brightness)
        shadow.device(dim)
        await node.bridge.share(brightness.request).ready(30)
        yield shadow
