"""The fixtures that run a mesh."""

from mesh.tests.support.mesh_fixtures import mesh, patient_starts, relay, three

__all__ = ("mesh", "patient_starts", "relay", "three")
