"""A whole mesh for a test: real files, and nodes in this process.

Its broker and its time are simulated. A test with the marker `real_server` gets a real NATS server and the
wall clock instead.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from mesh.tests.support.voting import NAMES
from mesh.tests.support.waiting import WAIT_S
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_mesh.node.local_mesh import LocalMesh


def _running(request: pytest.FixtureRequest, voters: Sequence[str]) -> Iterator[LocalMesh]:
    folder: Path = request.getfixturevalue("tmp_path")
    request.getfixturevalue("monkeypatch").setenv("MESHFOLD_CONTEXTS", str(folder / "contexts"))
    if not request.node.get_closest_marker("real_server"):
        from mesh.tests.support.simulated_server import simulated_local_mesh

        yield from simulated_local_mesh(request.getfixturevalue("simulated_mesh"), folder / "state", voters)
    else:
        # The system could give a port of its own choice to another test while this one restarts the server.
        with LocalMesh(folder / "state", voters=voters, port=ServerProcess.free_port()) as running:
            yield running


@pytest.fixture(autouse=True)
def patient_starts(request: pytest.FixtureRequest) -> Iterator[None]:
    """In real time, a busy machine must not make a node start without its mesh. `fast_rate` applies, too."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("in_simulation"):
            patch.setattr("meshfold_mesh.node.startup.ALONE_S", WAIT_S)
            _keep_fast_rate(patch)
        yield


@pytest.fixture
def fast_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writers without an `offline_max` keep the fast reporting rate, so their confirmations are prompt."""
    _keep_fast_rate(monkeypatch)


def _keep_fast_rate(patch: pytest.MonkeyPatch) -> None:
    patch.setattr("meshfold_mesh.node.session.Session._only_writes", lambda _: False)


@pytest.fixture
def mesh(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[LocalMesh]:
    """A running mesh without nodes; contexts stay in the test's folder."""
    yield from _running(request, ("hub",))


@pytest.fixture
def three(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[LocalMesh]:
    """A running mesh of three voters, none of which runs yet."""
    yield from _running(request, NAMES)


@pytest.fixture
def relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The URL of a NATS server between sites."""
    from mesh.tests.support.linking import relay_server

    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    with relay_server(tmp_path) as url:
        yield url
