"""The HTTP API of the console.

Static files are public, while feeds and actions require a session. The session key is sent in the
Authorization header, because a browser would also send a cookie to every other server on this machine.
"""

from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Final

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
from meshfold_core.concurrency.scope import Scope as TaskScope
from meshfold_core.errors import GrantDenied, MeshfoldError
from meshfold_mesh.node import Node
from meshfold_ops.console.feeds import ACTIONS, Feed
from meshfold_ops.console.logins import Logins
from meshfold_ops.console.stream import FeedStream, WantedFeeds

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

    :param describe: returns the text with which a page shows an error
    :param on_login: called when a link was used, and a new one exists
    """

    def __init__(
        self,
        node: Node,
        feeds: dict[str, Feed],
        describe: Callable[[MeshfoldError], str],
        logins: Logins,
        on_login: Callable[[], None],
    ) -> None:
        self._node = node
        self._feeds = feeds
        self._describe = describe
        self._streams: dict[str, FeedStream] = {}
        self._logins = logins
        self._on_login = on_login
        self.app = Starlette(
            routes=[
                Route("/api/login", self._login, methods=["POST"]),
                Route("/api/stream", self._open_stream, methods=["POST"]),
                Route("/api/stream", self._change_stream, methods=["PUT"]),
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

    def _admit(self, request: Request) -> None:
        if not self._logins.knows(_bearer(request)):
            raise HTTPException(HTTPStatus.UNAUTHORIZED)
        authenticate(request.scope)

    async def _wanted(self, request: Request) -> WantedFeeds:
        self._admit(request)
        try:
            wanted = msgspec.json.decode(await request.body(), type=WantedFeeds)
        except msgspec.DecodeError as error:
            raise HTTPException(HTTPStatus.BAD_REQUEST, str(error)) from None
        if any(name not in self._feeds for name, _ in wanted.feeds.values()):
            raise HTTPException(HTTPStatus.NOT_FOUND)
        return wanted

    async def _open_stream(self, request: Request) -> ASGIApp:
        wanted = await self._wanted(request)

        async def respond(scope: Scope, receive: Receive, send: Send) -> None:
            async with TaskScope("feeds") as tasks:
                stream = self._streams[wanted.stream] = FeedStream(tasks, self._feeds, self._describe)
                try:
                    stream.select(wanted.feeds)
                    await StreamingResponse(stream.lines(), media_type="application/x-ndjson")(
                        scope, receive, send
                    )
                finally:
                    self._streams.pop(wanted.stream, None)

        return respond

    async def _change_stream(self, request: Request) -> Response:
        """A stream that has ended is no error, because its window notices that by itself."""
        wanted = await self._wanted(request)
        if wanted.stream in self._streams:
            self._streams[wanted.stream].select(wanted.feeds)
        return Response(status_code=HTTPStatus.NO_CONTENT)

    async def _act(self, request: Request) -> Response:
        self._admit(request)
        name = request.path_params["name"]
        if name not in ACTIONS:
            raise HTTPException(HTTPStatus.NOT_FOUND)
        subject = request.query_params.get("of", "")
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
