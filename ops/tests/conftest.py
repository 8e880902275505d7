"""The fixtures that run a mesh."""

import pytest

from mesh.tests.support.mesh_fixtures import mesh, patient_starts, relay, three

__all__ = ("mesh", "patient_starts", "relay", "three")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Give these fixtures a real server. Simulated tests of commands use `simulated_mesh`."""
    if {"mesh", "three"} & set(getattr(item, "fixturenames", ())):
        item.add_marker(pytest.mark.real_server("commands and browsers connect from outside the simulation"))
