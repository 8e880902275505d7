"""The controller of the Helm chart, which runs as a sidecar of each voter. See `helm/README.md`."""

__all__ = ()
