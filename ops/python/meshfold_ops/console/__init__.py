"""The web console of `meshfold ui`. The README of this folder explains its parts."""

__all__ = ()
