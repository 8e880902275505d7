"""Routes between nodes over a NATS broker.

The public names are in `meshfold.mesh`.
"""

__all__ = ()
