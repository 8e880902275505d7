"""Starts the HTTP API for `meshfold node api`, `meshfold node run --app api` and `meshfold up --api`."""

import contextlib
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING

from meshfold_core.errors import ConfigError
from meshfold_ops.cli.support import emit, say

if TYPE_CHECKING:
    import asyncio

    from meshfold_connectors.api.server import HttpApi
    from meshfold_mesh.member.config.settings import NodeSettings
    from meshfold_mesh.member.context import Context
    from meshfold_mesh.node import Node
    from meshfold_mesh.node.apps.runner import App

__all__ = ("api_app", "api_of")


def _server(settings: NodeSettings) -> HttpApi:
    from meshfold_connectors.connector_classes import load_class
    from meshfold_connectors.tls import Tls

    server: HttpApi = load_class("HttpApi")(
        settings.api_listen,
        tls=Tls(cert=settings.api_cert, key=settings.api_key)
        if settings.api_cert or settings.api_key
        else None,
        insecure=settings.api_insecure,
        pages=settings.api_pages,
        origins=settings.api_origins,
    )
    return server


def api_app(settings: NodeSettings, *, as_json: bool) -> App:
    """Return the app `api`. It raises the errors of `HttpApi`."""
    server = _server(settings)

    async def run(node: Node, stop: asyncio.Event) -> None:
        async with server.serving(node) as url:
            emit({"url": url}, as_json=as_json, lines=lambda _: [f"HTTP API: {url}/v1/openapi.json"])
            await stop.wait()

    return run


@contextlib.asynccontextmanager
async def api_of(context: Context) -> AsyncGenerator[None]:
    """Serve the API of an open mesh on a free port, and print a command with a new token."""
    from meshfold_mesh.member.config.settings import NodeSettings
    from meshfold_mesh.member.enrolment.local_enrolment import OPERATOR
    from meshfold_mesh.node import Node

    server = _server(NodeSettings(api_listen="127.0.0.1:0"))
    async with Node(OPERATOR, context, quiet=True) as operator:
        with contextlib.suppress(ConfigError):
            await operator.tokens.revoke("up")
        secret = await operator.tokens.create("up", ttl="30d")
    async with Node("api", context, stays=False) as node, server.serving(node) as url:
        say(f"HTTP API: curl -H 'Authorization: Bearer {secret}' {url}/v1/routes")
        yield
