"""Running a mesh in production: systemd units, backups, and the controller of the Helm chart."""

__all__ = ()
