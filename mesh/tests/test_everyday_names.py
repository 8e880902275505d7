"""`import meshfold as mf`: a few names, which are loaded when they are used."""

import importlib.metadata
import subprocess
import sys

import pytest

import meshfold as mf
from meshfold import actors, core, mesh
from meshfold.core import errors

pytestmark = pytest.mark.slow

LOADED = "import sys; print(*(name for name in sys.modules if name.startswith(('meshfold.', 'nats'))))"


def loaded_by(code: str) -> list[str]:
    """Return the modules of Meshfold and of nats-py that a new process has after some code."""
    program = f"import meshfold as mf; {code}; {LOADED}"
    return subprocess.check_output([sys.executable, "-c", program], text=True).split()


def test_each_name_is_a_public_name_of_its_package() -> None:
    assert len(mf.__all__) <= 24
    for name in mf.__all__:
        homes = [package for package in (core, actors, errors, mesh) if name in package.__all__]
        assert homes and all(getattr(home, name) is getattr(mf, name) for home in homes), name
        assert name in dir(mf)


def test_the_version_is_that_of_the_wheel() -> None:
    assert mf.__version__ == importlib.metadata.version("meshfold")


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="Nod"):
        _ = mf.Nod  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("name", "advice"), [("Network", "from meshfold.actors import Network"), ("sum", "use `sum_")]
)
def test_a_wrong_guess_names_the_right_way(name: str, advice: str) -> None:
    with pytest.raises(AttributeError, match=advice):
        getattr(mf, name)


def test_only_what_is_used_is_loaded() -> None:
    assert loaded_by("pass") == []
    assert "meshfold.actors" not in loaded_by("from meshfold import core")
    assert not [name for name in loaded_by("mf.Graph()") if name.startswith(("meshfold_mesh", "nats"))]


def test_a_plain_node_loads_neither_raft_nor_the_services_of_a_voter_nor_commands_nor_consumers() -> None:
    program = "import sys; from meshfold import Node; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", program], text=True).split()
    assert not {"meshfold_consensus.raft_log", "meshfold_mesh.voter.control", "meshfold_ops"} & set(loaded)
    assert not {"meshfold_mesh.consumers.runner", "meshfold_mesh.durable.durable_log"} & set(loaded)
    assert not {"meshfold_mesh.node.session", "aiohttp"} & set(loaded)
