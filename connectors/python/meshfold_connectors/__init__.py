"""Source and sink connectors for external systems, and the gateway that runs them from a file.

The public API is `meshfold.connectors`.
"""

__all__ = ()
