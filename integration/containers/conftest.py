"""Fixtures of the container tests: a Docker engine, and a running mesh for each test."""

import os
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import pytest

from tools.network_lock import network_lock

if TYPE_CHECKING:
    from integration.containers.docker_mesh import ContainerMesh


@pytest.fixture(scope="session")
def engine() -> Iterator[Any]:
    """The Docker engine. Without one, the tests are skipped, or fail if `CI` is set."""
    from docker.errors import DockerException

    from integration.containers import docker_engine

    try:
        client = docker_engine.connect()
    except DockerException as error:
        if os.environ.get("CI"):
            pytest.fail(str(error))
        pytest.skip(str(error))
    docker_engine.sweep(client)
    yield client
    client.close()


@pytest.fixture
def containers(engine: Any, request: pytest.FixtureRequest) -> Iterator[ContainerMesh]:
    """A running mesh with a NATS server, a hub and an edge node that exchange numbers.

    It is removed after the test.
    """
    from integration.containers.docker_mesh import ContainerMesh

    with network_lock(changes_interfaces=True):
        mesh = ContainerMesh(engine)
        try:
            mesh.start()
            yield mesh
        finally:
            mesh.stop()
