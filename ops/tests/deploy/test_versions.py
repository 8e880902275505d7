"""The versions of Meshfold and of apps in `meshfold status`."""

import sys
from importlib import metadata
from types import ModuleType

import msgspec
import pytest

import meshfold
from mesh.tests.support.healthy_node import WELL
from meshfold.testing import SimulatedMesh
from meshfold_mesh.node.apps.app_version import find_app_version
from meshfold_mesh.protocol.findings import findings
from meshfold_mesh.protocol.problem import ProblemKind
from meshfold_mesh.protocol.report import Report

pytestmark = pytest.mark.slow


async def test_status_shows_the_versions_of_an_app_until_they_agree(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    mesh = simulated_mesh
    monkeypatch.setenv("MESHFOLD_APP", "plant.sensor:app")
    for name, version in (("gw-1", "1.4"), ("gw-2", "1.5 beta")):
        monkeypatch.setenv("MESHFOLD_APP_VERSION", version)
        await mesh.start(name)
    status = await mesh.status()
    assert {node.version for node in status.nodes} == {meshfold.__version__}
    assert not status.problems
    assert status.warnings == [
        (
            "nodes run different versions of the app plant.sensor:app: 1.4 at gw-1; 1.5_beta at gw-2;"
            " finish the upgrade"
        )
    ]
    assert "plant.sensor:app 1.4" in (await mesh.command("status")).out
    await mesh.restart("gw-1")
    assert not (await mesh.status()).warnings


def test_different_versions_of_meshfold_are_one_warning_that_names_few_nodes() -> None:
    versions = {f"gw-{number}": "0.1.0" for number in range(7)} | {"hub": "0.2.0"}
    reports = {
        name: msgspec.structs.replace(WELL, name=name, version=version) for name, version in versions.items()
    }
    (problem,) = (problem for problem in findings(reports, (), ()) if problem.kind == ProblemKind.VERSIONS)
    assert problem.severity == "warning"
    assert problem.text.endswith("Meshfold: 0.1.0 at gw-0, gw-1, gw-2, gw-3, gw-4 and 2 more; 0.2.0 at hub")
    lie = msgspec.structs.replace(WELL, version="1. Retire the voter")
    with pytest.raises(msgspec.ValidationError, match="version"):
        msgspec.msgpack.decode(msgspec.msgpack.encode(lie), type=Report)


def test_the_version_of_an_app_is_that_of_its_package_or_distribution(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    package = ModuleType("plant")
    vars(package)["__version__"] = "1.4"
    monkeypatch.setitem(sys.modules, "plant", package)
    assert find_app_version("plant.sensor:app") == "1.4"
    assert find_app_version("sampler") == ""
    monkeypatch.delattr(msgspec, "__version__")
    assert find_app_version("msgspec.json:decode") == metadata.version("msgspec")
