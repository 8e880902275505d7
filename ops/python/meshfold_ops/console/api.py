"""The HTTP API of the console.

Static files are public, while feeds and actions require a session. The session key is sent in the
Authorization header, because a browser would also send a cookie to every other server on this machine.
"""

import contextlib
from collections.abc import AsyncGenerator, Callable, Container
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response, StreamingResponse
from starlette.routing import Mount, Route
from starlette.staticfiles import StaticFiles
from starlette.types import ASGIApp, Receive, Scope, Send

from meshfold_core.asgi import authenticate
from meshfold_core.browser_checks import host_name, is_loopback, page_headers
from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_mesh.node import Node
from meshfold_ops.console.feeds import ACTIONS, Document, Feed
from meshfold_ops.console.logins import Logins

__all__ = ("HEADERS", "Api")

STATIC: Final = Path(__file__).with_name("static")
HEADERS: Final = (
    *page_headers(
        "default-src 'self'", "img-src 'self' data:", "base-uri 'none'", "form-action 'none'"
    ).items(),
    ("cache-control", "no-store"),
)


class Api:
    """The web application.

    :param on_login: called when a link was used, and a new one exists
    """

    def __init__(
        self, node: Node, feeds: dict[str, Feed], logins: Logins, on_login: Callable[[], None]
    ) -> None:
        self._node = node
        self._feeds = feeds
        self._logins = logins
        self._on_login = on_login
        self.app = Starlette(
            routes=[
                Route("/api/login", self._login, methods=["POST"]),
                Route("/api/feeds/{name}", self._feed),
                Route("/api/actions/{name}", self._act, methods=["POST"]),
                Mount("/", StaticFiles(directory=STATIC, html=True)),
            ],
            middleware=[Middleware(_SameOriginOnly)],
        )

    async def _login(self, request: Request) -> Response:
        key = self._logins.redeem(_bearer(request))
        if key is None:
            raise HTTPException(HTTPStatus.UNAUTHORIZED)
        self._on_login()
        return JSONResponse({"key": key})

    def _admit(self, request: Request, known: Container[str]) -> tuple[str, str]:
        """Authenticate a request, and return the name of its feed or action and its subject."""
        if not self._logins.knows(_bearer(request)):
            raise HTTPException(HTTPStatus.UNAUTHORIZED)
        authenticate(request.scope)
        if request.path_params["name"] not in known:
            raise HTTPException(HTTPStatus.NOT_FOUND)
        return request.path_params["name"], request.query_params.get("of", "")

    async def _feed(self, request: Request) -> Response:
        name, subject = self._admit(request, self._feeds)
        return StreamingResponse(_changes(self._feeds[name](subject)), media_type="application/x-ndjson")

    async def _act(self, request: Request) -> Response:
        name, subject = self._admit(request, ACTIONS)
        try:
            return JSONResponse(msgspec.to_builtins(await ACTIONS[name](self._node, subject)))
        except MeshfoldError as error:
            status = HTTPStatus.FORBIDDEN if isinstance(error, GrantDenied) else HTTPStatus.CONFLICT
            return JSONResponse({"error": str(error)}, status)


class _SameOriginOnly:
    """Rejects cross-origin requests, including those that use DNS rebinding."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers = Request(scope).headers
        host = headers.get("host", "")
        own = f"http://{host}"
        if is_loopback(host_name(host)) and headers.get("origin", own) == own:
            await self._app(scope, receive, send)
        else:
            rejection = Response("Open the console at localhost or 127.0.0.1.", HTTPStatus.FORBIDDEN)
            await rejection(scope, receive, send)


def _bearer(request: Request) -> str:
    return request.headers.get("authorization", "").removeprefix("Bearer ")


async def _changes(documents: AsyncGenerator[Document]) -> AsyncGenerator[bytes]:
    """Yield a JSON line with the changed and removed fields of each document. An error ends the stream."""
    sent: dict[str, Any] = {}
    try:
        async with contextlib.aclosing(documents):
            async for document in documents:
                parts = document if isinstance(document, dict) else msgspec.structs.asdict(document)
                changed = {
                    key: part for key, part in parts.items() if key not in sent or sent[key] is not part
                }
                yield msgspec.json.encode({"set": changed, "gone": list(sent.keys() - parts)}) + b"\n"
                sent = parts
    except MeshfoldError as error:
        yield msgspec.json.encode({"error": str(error)}) + b"\n"
