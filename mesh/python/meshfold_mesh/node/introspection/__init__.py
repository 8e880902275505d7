"""Serves and sends the queries that describe a running node: reports, route tables and lineage."""

__all__ = ()
