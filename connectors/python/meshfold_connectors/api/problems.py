"""Turns errors into problem details (RFC 9457)."""

import math
from http import HTTPStatus
from typing import Final

import msgspec
from starlette.responses import Response

from meshfold_connectors.api.messages import Problem
from meshfold_core import errors
from meshfold_core.errors import MeshfoldError
from meshfold_core.text import encodable

__all__ = ("MEDIA_TYPE", "problem_of", "problem_response")

MEDIA_TYPE: Final = "application/problem+json"
#: The first class that matches applies.
_STATUSES: Final[dict[type[MeshfoldError], int]] = {
    errors.WiringError: 400,
    errors.ConfigError: 400,
    errors.GrantDenied: 403,
    errors.Fenced: 409,
    errors.SchemaMismatch: 409,
    errors.TooLarge: 413,
    errors.EncodeError: 422,
    errors.DecodeError: 422,
    errors.TaintExceeded: 422,
    errors.CallFailed: 424,
    errors.Rejected: 424,
    errors.WouldBlock: 429,
    errors.QueueFull: 429,
    errors.FrameRejected: 502,
    errors.TransportTimeout: 504,
}


def _status_of(error: MeshfoldError) -> int:
    status = error.fields.get("http_status")
    if isinstance(status, HTTPStatus):
        return status.value
    if error.fields.get("pending"):
        # Clients and proxies repeat a request after 429 or 503.
        return 504
    if error.fields.get("reason") == "limit":
        return 429
    if error.fields.get("because") == "conflict":
        return 409
    return next(
        (code for kind, code in _STATUSES.items() if isinstance(error, kind)), 503 if error.retryable else 500
    )


def problem_of(error: MeshfoldError) -> Problem:
    """Return the details of an error. Its field `http_status` overrides the status of its class."""
    status = _status_of(error)
    may_have_run = error.fields.get("may_have_run")
    return Problem(
        type="about:blank",
        title=HTTPStatus(status).phrase,
        status=status,
        detail=encodable(error.what),
        code=error.code,
        fix=error.fix,
        retryable=error.retryable or status == 429,
        may_have_run=may_have_run if isinstance(may_have_run, bool) else msgspec.UNSET,
    )


def problem_response(error: MeshfoldError) -> Response:
    """Return the response for an error."""
    problem = problem_of(error)
    response = Response(msgspec.json.encode(problem), problem.status, media_type=MEDIA_TYPE)
    if problem.status == 401:
        response.headers["WWW-Authenticate"] = "Bearer"
    if problem.status in (429, 503):
        delay_s = error.fields.get("retry_after_s")
        response.headers["Retry-After"] = str(math.ceil(delay_s) if isinstance(delay_s, float) else 1)
    return response
