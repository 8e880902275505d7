"""What the parts of a running node share: `ThisNode`, `MeshTrust`, `Sealing`,
`BrokerConnection` and `Diagnostics`.
"""

__all__ = ()
