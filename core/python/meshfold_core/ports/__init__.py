"""The interfaces between Meshfold's components, which allow alternative implementations.

The public API is `meshfold.core.ports`.
"""

__all__ = ()
