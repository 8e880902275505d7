"""The implementation of `meshfold up`, which runs a complete demo mesh on this machine."""

__all__ = ()
