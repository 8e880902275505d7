"""The controller of the Helm chart. It runs beside each voter. `helm/README.md` describes how it works."""

__all__ = ()
