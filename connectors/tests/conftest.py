"""The fixtures of the connectors' tests."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from connectors.tests.support.certificates import Certificates
from connectors.tests.support.real_peers import Database, Mosquitto
from meshfold_connectors.conformance.harness import Harness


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
