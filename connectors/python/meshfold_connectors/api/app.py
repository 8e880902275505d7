"""The ASGI application. Each request is authenticated, charged, parsed and then passed to its operation."""

import asyncio
import contextlib
from collections.abc import Sequence
from functools import cache
from http import HTTPStatus
from typing import Any, Final

import msgspec
from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from meshfold_connectors.api.context import RequestContext, Services
from meshfold_connectors.api.openapi import openapi_document
from meshfold_connectors.api.operations.table import OPERATIONS, Operation
from meshfold_connectors.api.problems import problem_response
from meshfold_core.asgi import authenticate
from meshfold_core.errors import ConfigError, MeshfoldError, TooLarge, TransportTimeout, WiringError
from meshfold_native import check_json

__all__ = ("create_app",)

BODY_BYTES_MAX: Final = 1024 * 1024
BODY_TIMEOUT_S: Final = 30.0
_JSON: Final = "application/json"
_SEE_DOCUMENT: Final = "see /v1/openapi.json"


def create_app(services: Services, pages: ASGIApp | None, origins: Sequence[str]) -> ASGIApp:
    """Return the application, for `serve_asgi`.

    :param pages: serves all other paths
    """
    paths: dict[str, dict[str, Operation]] = {}
    for operation in OPERATIONS:
        paths.setdefault(operation.path, {})[operation.method] = operation
    routes = [Route(path, _Endpoint(services, methods)) for path, methods in paths.items()]
    app = Starlette(
        routes=[*routes, Route("/v1/openapi.json", _document)],
        exception_handlers={HTTPException: _http_error, Exception: _internal_error},
    )
    app.router.redirect_slashes = False
    if pages is not None:
        app.router.default = pages
    if not origins:
        return app
    exposed = ("Retry-After", "Meshfold-Cursor", "Meshfold-Gaps")
    return CORSMiddleware(
        app, allow_origins=origins, allow_methods=["*"], allow_headers=["*"], expose_headers=exposed
    )


class _Endpoint:
    def __init__(self, services: Services, operations: dict[str, Operation]) -> None:
        self._services = services
        self._operations = operations

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        operation = self._operations.get(scope["method"])
        if operation is None:
            raise HTTPException(405, headers={"Allow": ", ".join(self._operations)})
        access = self._services.access
        request = Request(scope, receive)
        try:
            context = RequestContext(self._services, request, await access.authenticate(request))
            context.charge(operation.work)
            with (
                access.open_request(context.principal, operation.weight),
                contextlib.suppress(ClientDisconnect),
            ):
                authenticate(scope)
                result = await operation.function(context, await _input(context, operation))
                await _response(context, result)(scope, receive, send)
        except MeshfoldError as error:
            await problem_response(error)(scope, receive, send)


def _response(context: RequestContext, result: msgspec.Struct | ASGIApp) -> ASGIApp:
    response = (
        Response(msgspec.json.encode(result), media_type=_JSON)
        if isinstance(result, msgspec.Struct)
        else result
    )
    if isinstance(response, Response):
        response.headers["Cache-Control"] = "no-store"
        context.count(size_bytes=len(response.body))
    return response


async def _input(context: RequestContext, operation: Operation) -> Any:
    try:
        if operation.method == "GET":
            return msgspec.convert(_query(context.request), operation.input)
        body = await _body(context)
        # The client can delay its body until after a revocation.
        context.principal = await context.services.access.authenticate(context.request)
        check_json(body)
        return msgspec.json.decode(body, type=operation.input)
    except ValueError as error:
        raise WiringError(f"the request is invalid: {error!s:.300}", fix=_SEE_DOCUMENT) from None


def _query(request: Request) -> dict[str, str | int]:
    query: dict[str, str | int] = dict(request.query_params)
    if len(query) < len(request.query_params.multi_items()):
        raise ValueError("a parameter is repeated")
    query.pop("access_token", None)
    for name in ("latest", "provisional", "replaced", "corrections"):
        if query.get(name) in ("true", "false"):
            query[name] = query[name] == "true"
    # The lax mode of msgspec would also accept a number as a time.
    return query | {name: int(query[name]) for name in ("limit", "offset") if name in query}


async def _body(context: RequestContext) -> bytes:
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S), contextlib.aclosing(context.request.stream()) as chunks:
            async for chunk in chunks:
                body += chunk
                context.count(size_bytes=len(chunk))
                if len(body) > BODY_BYTES_MAX:
                    raise TooLarge(
                        f"the body has more than {BODY_BYTES_MAX} bytes", fix="send smaller batches"
                    )
    except TimeoutError:
        what = f"the body did not arrive within {BODY_TIMEOUT_S:g} s"
        raise TransportTimeout(
            what, fix="send smaller batches", http_status=HTTPStatus.REQUEST_TIMEOUT
        ) from None
    return bytes(body)


@cache
def _encoded_document() -> bytes:
    return msgspec.json.encode(openapi_document())


async def _document(request: Request) -> Response:
    return Response(_encoded_document(), media_type=_JSON)


async def _http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    what = f"cannot {request.method} {request.scope['path']:.200}"
    response = problem_response(
        ConfigError(what, fix=_SEE_DOCUMENT, http_status=HTTPStatus(error.status_code))
    )
    response.headers.update(error.headers or {})
    return response


async def _internal_error(request: Request, error: Exception) -> Response:
    return problem_response(MeshfoldError("the server has failed", fix="see the log of the API node"))
