"""Describes networks as plain text or Mermaid. See `Network.diagram`."""

__all__ = ()
