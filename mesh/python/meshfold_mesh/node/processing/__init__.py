"""Runs the application code of a node: handlers, pipelines and served calls."""

__all__ = ()
