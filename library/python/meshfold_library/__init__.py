"""The standard library of templates, and the records that they exchange.

The public names are in `meshfold.library`.
"""

__all__ = ()
