"""Declarative gateways: network files that also declare routes, sources and sinks.

The `meshfold` commands use this package to validate, probe and run such a file.
"""

__all__ = ()
