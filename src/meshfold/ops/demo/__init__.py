"""Simulated devices for trying Meshfold."""

__all__ = ()
