"""At-most-once messaging over a NATS broker."""

from meshfold_mesh.transport.login import Login
from meshfold_mesh.transport.nats import NatsTransport, check_urls
from meshfold_mesh.transport.tls_files import TlsFiles

__all__ = ("Login", "NatsTransport", "TlsFiles", "check_urls")
