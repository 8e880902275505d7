"""Actors: components with named, typed ports, connected to a network.

The public names are in `meshfold.core.actors`.
"""

__all__ = ()
