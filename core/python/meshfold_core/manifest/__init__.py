"""Manifests: the wiring of a graph as a document that can be compared, planned, applied and drawn.

The public names are in `meshfold.core.manifest`.
"""

__all__ = ()
