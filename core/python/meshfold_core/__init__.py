"""The local graph: typed routes, events and operators in one process.

The public names are in `meshfold.core`.
"""

__all__ = ()
