"""Plain data types: addresses, routes, events, ids and policies. This package does not import graphs."""

__all__ = ()
