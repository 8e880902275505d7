"""Nodes whose folder is lost when they are replaced. `test_contract.py` has their consumers."""

from typing import Any

import pytest

import meshfold as mf
from meshfold.core.errors import TransportTimeout, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_connectors.mqtt import MqttSource
from meshfold_mesh.member.config.find_mesh import find_mesh

pytestmark = pytest.mark.slow

NUMBERS = mf.route("feed/line/numbers", int, retention="1d")


@pytest.fixture(autouse=True)
def temporary_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give every simulated node the option `--temporary-state`."""

    def find_temporary(context: None, config: None, options: dict[str, Any]) -> object:
        return find_mesh(context, config, options | {"temporary_state": True})

    monkeypatch.setattr("meshfold_testing.programs.find_mesh", find_temporary)


async def test_a_source_is_refused(simulated_mesh: SimulatedMesh) -> None:
    feed = await simulated_mesh.start("feed")
    with pytest.raises(WiringError, match="source scales .*persistent folder"):
        feed.source("scales", MqttSource("mqtt://127.0.0.1:1", topics=["scales"]), into=NUMBERS)


async def test_publish_waits_for_the_broker_and_unsent_events_are_reported(
    simulated_mesh: SimulatedMesh, caplog: pytest.LogCaptureFixture
) -> None:
    feed = await simulated_mesh.start("feed")
    await feed.publish(NUMBERS, 1)
    simulated_mesh.disconnect("feed")
    with pytest.raises(TransportTimeout, match="not reached the level `broker`"):
        await feed.publish(NUMBERS, 2, timeout="2s")
    await feed.publish(NUMBERS, 3, until="local")
    simulated_mesh.allow_failures("unsent batches")
    await simulated_mesh.stop("feed")
    assert "closed with 2 unsent batches" in caplog.text
