"""Messages over a NATS broker, at most once."""

from meshfold.mesh.transport.login import Login, tls_context
from meshfold.mesh.transport.nats import NatsTransport, check_urls

__all__ = ("Login", "NatsTransport", "check_urls", "tls_context")
