"""`meshfold up`: a whole mesh on this machine, as a demonstration."""

__all__ = ()
