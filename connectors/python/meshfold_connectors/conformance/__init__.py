"""Conformance tests that every connector must pass against the real external system.

They require pytest and the `server` extra. The public API is `meshfold.connectors.conformance`.
"""

__all__ = ()
