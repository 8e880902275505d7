"""The query plane: typed queries about a graph, called directly or sent to a route.

The public names are in `meshfold.core.query`.
"""

__all__ = ()
