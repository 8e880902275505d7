"""Network files, which describe a network in TOML or JSON and contain no code."""

__all__ = ()
