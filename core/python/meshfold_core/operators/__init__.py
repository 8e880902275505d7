"""Operators: pipelines, their stages and expressions, which derive routes from other routes."""

__all__ = ()
