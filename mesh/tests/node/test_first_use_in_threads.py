"""Some parts of a node are made at their first use.

That may be in the caller's thread and in the node's own at once.
"""

import asyncio
import time
from operator import attrgetter
from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.queues.queues import Queues
from meshfold_mesh.consumers.registry import ConsumerRegistry
from meshfold_mesh.durable.routes import DurableRoutes

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("path", "kind"),
    [
        ("store.routes", DurableRoutes),
        ("consumer_runtime.consumers", ConsumerRegistry),
        ("consumer_runtime.queues", Queues),
    ],
)
async def test_a_part_is_made_once(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch, path: str, kind: Any
) -> None:
    """A second store could not lock the node's file, so `stream` followed by `publish` never returned."""
    parts = parts_of(await simulated_mesh.start("edge"))
    initialize = kind.__init__

    def slowly(*arguments: Any, **keywords: Any) -> None:
        time.sleep(0.1)
        initialize(*arguments, **keywords)

    monkeypatch.setattr(kind, "__init__", slowly)
    first, second = await asyncio.gather(*(asyncio.to_thread(attrgetter(path), parts) for _ in range(2)))
    assert first is second
