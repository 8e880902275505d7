"""`HttpApi`: the settings of a server, and its start and stop."""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import AsyncGenerator, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Final

from meshfold_actors.effects import split_address
from meshfold_connectors.allowed_path import AllowedPath, PathSetting
from meshfold_connectors.api.access import Access
from meshfold_connectors.api.addresses import address_of
from meshfold_connectors.api.app import create_app
from meshfold_connectors.api.context import Services
from meshfold_connectors.api.declarations import DeclarationCache
from meshfold_connectors.api.pages import Pages
from meshfold_connectors.api.queue_pool import QueuePool
from meshfold_connectors.endpoint import Reach
from meshfold_connectors.tls import Tls
from meshfold_core.asgi import serve_asgi
from meshfold_core.browser_checks import is_loopback
from meshfold_core.concurrency.scope import Scope
from meshfold_core.connection_guard import ConnectionGuard
from meshfold_core.durations import Duration, to_seconds
from meshfold_core.errors import ConfigError
from meshfold_core.model.route import Route
from meshfold_mesh.member.grace import check_grace
from meshfold_mesh.node import Node

__all__ = ("HttpApi",)

#: The seconds within which a client must authenticate, or make progress in loading a page.
TIMEOUT_S: Final = 30.0
#: The seconds for which requests may continue when the server stops.
GRACE_S: Final = 5


class HttpApi:
    """Serves a mesh over HTTP, as `meshfold node api` does. It requires the extra `ui` or `web`.

    The node encrypts and decrypts for its clients, so it sees their events in plaintext.

    >>> from meshfold.connectors import HttpApi
    >>> HttpApi("127.0.0.1:8090").reaches
    [Reach(effect='listen', target='127.0.0.1:8090')]

    :param listen: the address to listen on, as `HOST:PORT`. Port 0 selects a free port
    :param tls: the server's `cert` and `key`, which are read at the start. With `ca`, clients must also
        present a certificate from that authority
    :param insecure: allow plain HTTP outside loopback, as behind a proxy that terminates TLS
    :param pages: a folder of static files to serve at `/`. They require no token. Hidden files are not
        served. Except with TLS outside loopback, a request must name an IP address, `localhost`, or the host
        of `listen` or of one of the `origins`
    :param origins: other origins whose pages may use the API (CORS), such as `https://panel.local`.
        They may also show `pages` in a frame
    :param public: routes that can be read without a token. It requires a loopback address
    :param token_grace: how long tokens stay valid while the node cannot reach the voters, from 15 s to 30
        days. A revoked token can work for that long. The default is the grace period of the mesh
    :raises ConfigError: if TLS is required and missing, `public` is used outside loopback, or `token_grace`
        is out of range
    :raises WiringError: if the address, a route or the duration is invalid
    """

    connection_settings = ("listen", "tls", "insecure")
    example_connection: ClassVar[Mapping[str, object]] = {"listen": "127.0.0.1:0"}

    def __init__(
        self,
        listen: str,
        *,
        tls: Tls | None = None,
        insecure: bool = False,
        pages: PathSetting | None = None,
        origins: Sequence[str] = (),
        public: Sequence[str] = (),
        token_grace: Duration | None = None,
    ) -> None:
        self._host, port = split_address(listen)
        self._port = port or 0
        self.reaches = [Reach("listen", listen), *([] if pages is None else [Reach("files", str(pages))])]
        if tls is not None and tls.cert is None:
            raise ConfigError("a server needs cert and key", item="tls")
        if tls is not None and tls.server_name is not None:
            raise ConfigError("only a client can have a server_name", item="tls")
        if public and not is_loopback(self._host):
            fix = "remove `public`, and give the clients a token"
            raise ConfigError(f"anyone who can reach {listen} could read the events", fix=fix, item="public")
        if tls is None and not insecure and not is_loopback(self._host):
            fix = "give it a TLS certificate and key, or set `insecure` if a proxy terminates TLS"
            raise ConfigError(f"tokens and events would reach {listen} in plaintext", fix=fix, item="tls")
        self._token_grace_ms = (
            None if token_grace is None else check_grace(to_seconds(token_grace, "token_grace"))
        )
        self._tls = tls
        self._pages = None if pages is None else AllowedPath.of(pages)
        self._origins = tuple(origins)
        self._public = [address_of(route, "route").short for route in public]

    @contextlib.asynccontextmanager
    async def serving(self, node: Node, routes: Iterable[Route[Any]] = ()) -> AsyncGenerator[str]:
        """Serve during the block, and yield the base URL. Enter it in the event loop of a connected node.

        :param routes: routes that need no lookup in the mesh. Clients can follow those that the node shares,
            and get their latest values, even while it is offline
        :raises ConfigError: if the address, the TLS files or the folder of pages cannot be used
        """
        async with Scope("http api", node.bridge.graph.problems) as scope:
            access = Access(node, self._public, self._token_grace_ms)
            cache = DeclarationCache(node, scope, routes)
            services = Services(node, access, cache, QueuePool(node, access, scope), asyncio.Event())
            try:
                url = self._start(scope, services)
            except OSError as error:
                fix = "check that the port is free, and that the TLS files and the pages exist"
                raise ConfigError(f"cannot serve the HTTP API: {error}", fix=fix, item="listen") from None
            scope.defer(services.stopping.set)
            yield url

    def _start(self, scope: Scope, services: Services) -> str:
        # With TLS, the browser compares the name with the certificate.
        names = None if self._tls is not None and not is_loopback(self._host) else [self._host.lower()]
        pages = None if self._pages is None else Pages(self._pages, names, self._origins)
        app = create_app(services, pages, self._origins)
        options: dict[str, Any] = {}
        if self._tls is not None:
            ca, cert, key = self._tls.file_names()
            options = {"ssl_certfile": cert, "ssl_keyfile": key, "ssl_ca_certs": ca}
            options["ssl_cert_reqs"] = ssl.CERT_NONE if ca is None else ssl.CERT_REQUIRED
        is_ipv6 = ":" in self._host
        listener = socket.create_server(
            (self._host, self._port), family=socket.AF_INET6 if is_ipv6 else socket.AF_INET
        )
        # Accepted connections inherit it. Otherwise a body would wait for the acknowledgement of its headers.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        guard = ConnectionGuard(TIMEOUT_S, services.node.bridge.graph.problems)
        serve_asgi(scope, app, listener, guard, grace_s=GRACE_S, **options)
        host = f"[{self._host}]" if is_ipv6 else self._host
        return f"{'http' if self._tls is None else 'https'}://{host}:{listener.getsockname()[1]}"
