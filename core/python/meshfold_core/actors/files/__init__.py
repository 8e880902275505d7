"""Network files: TOML or JSON that describes a network, and contains no code."""

__all__ = ()
