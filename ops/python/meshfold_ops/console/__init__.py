"""The web console that `meshfold ui` serves. The README in this directory explains its design."""

__all__ = ()
