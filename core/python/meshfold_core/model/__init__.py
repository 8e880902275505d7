"""Plain data types: addresses, routes, events, ids and policies.

This package does not depend on the graph.
"""

__all__ = ()
