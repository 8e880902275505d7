"""Looks up the routes of a mesh, for programs that do not declare them: the commands and the HTTP API."""

__all__ = ()
