"""The fixtures of the connectors' tests."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.real_peers import Database, Mosquitto
from meshfold_connectors.conformance.harness import Harness

#: These conformance tests each start a mesh or two. CI runs them only for the MQTT source.
_CONTRACTS = (
    "two_meshes",
    "recreated",
    "changes_no_sum",
    "key_is_denied",
    "idle_connection",
    "smallest_limits",
)


def pytest_itemcollected(item: pytest.Item) -> None:
    is_conformance = getattr(item, "cls", None) is not None and any(name in item.name for name in _CONTRACTS)
    if is_conformance and "test_mqtt.py" not in item.nodeid:
        item.add_marker("peers")


@pytest.fixture
async def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    async with Harness.open(tmp_path, monkeypatch) as running:
        yield running


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


@pytest.fixture
def broker() -> Iterator[Mosquitto]:
    yield from Mosquitto.fixture()


@pytest.fixture
def database() -> Iterator[Database]:
    yield from Database.fixture()
