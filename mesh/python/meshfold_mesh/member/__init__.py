"""The state that the components of a running node share.

The main classes are `ThisNode`, `MeshTrust`, `Sealing`, `BrokerConnection` and `Diagnostics`.
"""

__all__ = ()
