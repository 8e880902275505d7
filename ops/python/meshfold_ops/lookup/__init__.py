"""Queries to a running mesh that the commands, the console and `meshfold up` share."""

__all__ = ()
