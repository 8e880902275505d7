"""The handles of consumers that are declared before their node is entered."""

from unittest.mock import AsyncMock

import pytest

from mesh.tests.support.simulated_consumers import NUMBERS, RESULTS, doubling
from meshfold.connectors import Sink
from meshfold.core.errors import WiringError
from meshfold.mesh import Consumer
from meshfold_mesh.node.local_mesh import LocalMesh


async def test_they_are_consumers_and_have_their_names(mesh: LocalMesh) -> None:
    node = mesh.node("hub")
    sink = AsyncMock(spec=Sink)
    consumers = [
        node.pipe(NUMBERS).map(abs).into(RESULTS, name="copy"),
        node.pipeline("double")(doubling()),
        node.sink("table", sink, of=NUMBERS),
        node.queue("mail", NUMBERS),
    ]
    assert all(isinstance(consumer, Consumer) for consumer in consumers)
    assert [consumer.name for consumer in consumers] == ["copy", "double", "table", "mail"]
    with pytest.raises(WiringError, match="its node is not connected"):
        consumers[0].ready()
