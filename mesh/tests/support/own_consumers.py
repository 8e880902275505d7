"""For the tests of consumers that read the events of their own node."""

from collections.abc import Sequence
from typing import Any

from mesh.tests.support.node_parts import parts_of
from meshfold.core import Event
from meshfold.mesh import Node
from meshfold_core.ports.connectors import Setup


def passed_and_missed(node: Node) -> list[tuple[int | None, int]]:
    tasks = [runner.progress(runner.offset()) for runner in parts_of(node).consumer_runtime.runners()]
    return [(progress.inputs[0].events, progress.missed) for progress in tasks]


class Rows:
    """A sink that stores the offset with its rows."""

    def __init__(self) -> None:
        self.values: list[int] = []
        self.offset = b""

    async def open(self, setup: Setup) -> bytes:
        return self.offset

    async def write(self, events: Sequence[Event[Any]], offset: bytes) -> None:
        self.values += (event.value for event in events)
        self.offset = offset

    async def close(self) -> None:
        pass
