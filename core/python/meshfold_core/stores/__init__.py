"""Durable stores in local files: keyspaces, event logs, snapshots, and the memory of a graph.

The public names are in `meshfold.core.stores`.
"""

__all__ = ()
