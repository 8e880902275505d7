"""What programs can use of the commands: packs, and simulated devices."""

__all__ = ()
