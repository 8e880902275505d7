"""Plain-text and Mermaid diagrams of networks. See `Network.diagram`."""

__all__ = ()
