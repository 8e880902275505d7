"""At-most-once messaging over a NATS broker."""

from meshfold_core.imports import deferred_import

# nats-py imports aiohttp if that is installed, which doubles its time. Only a WebSocket needs it.
with deferred_import("aiohttp"):
    from meshfold_mesh.transport.login import Login
    from meshfold_mesh.transport.nats import NatsTransport, check_urls
    from meshfold_mesh.transport.tls_files import TlsFiles

__all__ = ("Login", "NatsTransport", "TlsFiles", "check_urls")
