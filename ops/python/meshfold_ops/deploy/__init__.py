"""Production deployment: systemd units, backups, and the controller of the Helm chart."""

__all__ = ()
