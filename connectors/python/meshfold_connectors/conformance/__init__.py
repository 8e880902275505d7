"""Tests that every connector must pass against its real peer. They need pytest and the extra `server`.

The public names are in `meshfold.connectors.conformance`.
"""

__all__ = ()
