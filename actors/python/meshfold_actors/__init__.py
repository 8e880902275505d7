"""Actors: components with named, typed ports that are connected into a network.

The public API is `meshfold.actors`.
"""

__all__ = ()
