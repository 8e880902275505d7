"""Runs the web server in the event loop of a node."""

import contextlib
import socket
from collections.abc import AsyncGenerator, Callable
from typing import Final

from meshfold_core.asgi import serve_asgi
from meshfold_core.concurrency.scope import Scope
from meshfold_core.connection_guard import ConnectionGuard
from meshfold_mesh.node import Node
from meshfold_ops.console.api import HEADERS, Api
from meshfold_ops.console.feeds import feeds_of
from meshfold_ops.console.logins import Logins
from meshfold_ops.console.poller import MeshPoller

__all__ = ("serve",)

#: Seconds within which a client must authenticate, or make progress in loading a page.
TIMEOUT_S: Final = 30.0


@contextlib.asynccontextmanager
async def serve(node: Node, listener: socket.socket, on_link: Callable[[str], None]) -> AsyncGenerator[str]:
    """Serve the console with the grants of a node, and yield the first one-time link.

    The listener is closed at the end.

    :param on_link: gets the next link whenever one was used
    """
    logins = Logins()
    scope = Scope("console")
    poller = MeshPoller(node, scope.child("poller"))
    host, port = listener.getsockname()[:2]
    prefix = f"http://{f'[{host}]' if ':' in host else host}:{port}/#/login/"
    api = Api(node, feeds_of(node, poller), poller.describe, logins, lambda: on_link(prefix + logins.token))
    async with scope:
        # No grace period: the feeds of the pages never end.
        serve_asgi(scope, api.app, listener, ConnectionGuard(TIMEOUT_S), grace_s=0, headers=list(HEADERS))
        yield prefix + logins.token
