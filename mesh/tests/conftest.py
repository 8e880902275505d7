"""The fixtures that run a mesh."""

import pytest

from mesh.tests.support.mesh_fixtures import fast_rate, mesh, patient_starts, relay, three

__all__ = ("fast_rate", "mesh", "patient_starts", "relay", "three")


def pytest_itemcollected(item: pytest.Item) -> None:
    """Mark the tests whose mesh is simulated, and require a reason from the others."""
    if (marker := item.get_closest_marker("real_server")) is not None:
        if not marker.args:
            raise pytest.UsageError(f"{item.nodeid}: pass the reason to the marker real_server")
    elif {"mesh", "three"} & set(getattr(item, "fixturenames", ())):
        item.add_marker("in_simulation")
