"""The standard library of actor templates, and the record types that they exchange.

The public API is `meshfold.library`. Templates are registered as entry points.
"""

__all__ = ()
