"""The protocols between the components of Meshfold. Each can have another implementation.

The public names are in `meshfold.core.ports`.
"""

__all__ = ()
